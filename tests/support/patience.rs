//! Multiplies the timeouts in command lines by `TEST_SLOWDOWN`.

use std::time::Duration;

use crate::scaled;

/// Returns the arguments with their timeouts multiplied by `TEST_SLOWDOWN`. It recognizes the forms
/// `--timeout=60s`, `curl --max-time 5` and `timeout 5 PROGRAM`.
pub fn scaled_words(words: &[&str]) -> Vec<String> {
    let seconds = |text: &str| Some(scaled(Duration::from_secs(text.parse().ok()?)).as_secs());
    let scale = |previous: &str, word: &str| {
        if matches!(previous, "--max-time" | "timeout") {
            return Some(seconds(word)?.to_string());
        }
        let (flag, value) = word.split_once("-timeout=")?;
        Some(format!("{flag}-timeout={}s", seconds(value.strip_suffix('s')?)?))
    };
    let pairs = [""].iter().chain(words).zip(words);
    pairs.map(|(previous, &word)| scale(previous, word).unwrap_or_else(|| word.into())).collect()
}
