//! Finds the name that a user probably meant, for suggestions such as "Did you mean web?".

use std::collections::BTreeSet;

/// Returns the candidate that is most similar to `name`, but not equal to it. A candidate is
/// similar if it differs only by a typo, by upper and lower case, or by an added word.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let normalize = |text: &str| text.to_lowercase().replace('_', "-");
    let wanted = normalize(name);
    let max_typos = (wanted.len() / 3).min(2);
    let adds_word = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|suffix| suffix.starts_with(['-', '.']))
            || long.strip_suffix(short).is_some_and(|prefix| prefix.ends_with('-'))
    };
    // Rank each candidate by the number of typos that separate it from `name`. The lowest number
    // wins. A candidate that differs by a whole word ranks behind all candidates with typos.
    let rank = |candidate: &'a str| {
        let other = normalize(candidate);
        let typos = (0..=max_typos)
            .find(|&edits| is_within_edit_distance(edits, wanted.as_bytes(), other.as_bytes()));
        let has_added_word = adds_word(&other, &wanted) || adds_word(&wanted, &other);
        let distance = typos.or(has_added_word.then_some(max_typos + 1))?;
        Some((distance, candidate))
    };
    let others = candidates.into_iter().filter(|candidate| *candidate != name);
    others.filter_map(rank).min().map(|(_, candidate)| candidate)
}

/// Returns the candidate that the user most likely meant by `name`, which is known to be wrong.
///
/// This function accepts more differences than [`nearest`]: a missing prefix, as in `zone` for
/// `topology.kubernetes.io/zone`, a shortened word, and words in another order.
pub(crate) fn likeliest<'a>(name: &str, candidates: &BTreeSet<&'a str>) -> Option<&'a str> {
    let wanted = last_segment(name);
    let others = || candidates.iter().copied().filter(|candidate| *candidate != name);
    let has_same_segment = |candidate: &&str| last_segment(candidate) == wanted;
    let has_similar_segment = |candidate: &&str| {
        let other = last_segment(candidate);
        nearest(&wanted, [other.as_str()]).is_some()
            || is_shortened(&wanted, &other)
            || is_shortened(&other, &wanted)
            || words_of(&wanted) == words_of(&other)
    };
    // Long keys can share a prefix such as `kubernetes.io/`. A shared prefix must not make two
    // different keys look similar, so a typo counts only in proportion to the last segment.
    let has_typo = |candidate: &&str| {
        let max_typos = (wanted.len() / 3).min(2);
        !name.contains('/')
            || is_within_edit_distance(max_typos, name.as_bytes(), candidate.as_bytes())
    };

    if wanted.is_empty() {
        return None;
    }
    nearest(name, others().filter(has_typo))
        .or_else(|| others().find(has_same_segment))
        .or_else(|| others().filter(has_similar_segment).min_by_key(|candidate| candidate.len()))
}

/// Returns whether `written` is a mistyped form of `right`. The two may differ by upper and lower
/// case, and by at most `max_typos` edits. Short names allow fewer edits.
///
/// This test is stricter than [`nearest`]. Use it if `written` may be right as it is.
pub(crate) fn is_typo(written: &str, right: &str, max_typos: usize) -> bool {
    if written == right {
        return false;
    }
    let written = written.to_lowercase();
    let right = right.to_lowercase();
    // A shared directory or registry must not make two short names look similar.
    let max_typos = max_typos.min(last_segment(&written).len() / 3);
    is_within_edit_distance(max_typos, written.as_bytes(), right.as_bytes())
        && !are_in_one_series(&written, &right)
}

/// Returns whether two names differ only in a number or a final letter that counts them, as in
/// `db1` and `db2`, or in `zone-a` and `zone-b`.
fn are_in_one_series(a: &str, b: &str) -> bool {
    let without_counter = |name: &str| {
        let stem = match name.rsplit_once(['-', '_']) {
            Some((stem, last_word)) if last_word.len() == 1 => stem,
            _ => name,
        };
        stem.replace(|character: char| character.is_ascii_digit(), "")
    };
    a != b && a.len() == b.len() && without_counter(a) == without_counter(b)
}

/// Returns the part of `name` after its last slash, in lower case.
fn last_segment(name: &str) -> String {
    name.rsplit('/').next().unwrap_or(name).to_lowercase()
}

/// Returns whether `short` is the beginning or the end of `long`, as `pass` is for `password`.
fn is_shortened(short: &str, long: &str) -> bool {
    const MIN_BYTES: usize = 3;
    short.len() >= MIN_BYTES && (long.starts_with(short) || long.ends_with(short))
}

fn words_of(name: &str) -> BTreeSet<&str> {
    name.split(['-', '_', '.']).collect()
}

/// Returns whether at most `max_edits` edits turn the text `a` into the text `b`. An edit inserts,
/// deletes or replaces one byte, or swaps two adjacent bytes.
fn is_within_edit_distance(max_edits: usize, a: &[u8], b: &[u8]) -> bool {
    let common_prefix = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let a = &a[common_prefix..];
    let b = &b[common_prefix..];
    if max_edits == 0 || a.is_empty() || b.is_empty() {
        return a.len() + b.len() <= max_edits;
    }
    // Try each edit that could fix the first difference: delete, insert, replace or swap bytes.
    // Each edit is a pair of numbers: how many bytes to skip in `a`, and how many in `b`.
    let swap = (a.get(1) == b.first() && b.get(1) == a.first()).then_some((2, 2));
    let mut edits = [(1, 0), (0, 1), (1, 1)].into_iter().chain(swap);
    edits.any(|(skip_a, skip_b)| is_within_edit_distance(max_edits - 1, &a[skip_a..], &b[skip_b..]))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_that_is_known_to_be_wrong_may_differ_more() {
        let candidates =
            ["password", "web-config", "topology.kubernetes.io/zone", "kubernetes.io/os"];
        let cases = [
            ("pass", Some("password")),
            ("config-web", Some("web-config")),
            ("zone", Some("topology.kubernetes.io/zone")),
            ("kubernetes.io/zones", Some("topology.kubernetes.io/zone")),
            ("kubernetes.io/id", None),
            ("mail-config", None),
            ("", None),
        ];
        for (name, expected) in cases {
            assert_eq!(super::likeliest(name, &candidates.into()), expected, "{name}");
        }
    }

    #[test]
    fn a_typo_is_a_small_change_of_the_whole_name() {
        let cases = [
            ("/var/dta", "/var/data", true),
            ("Linux", "linux", true),
            ("linux", "linux", false),
            ("/app/data", "/var/data", false),
            ("/srv/a", "/srv/b", false),
            ("DB_PORT", "DB_HOST", false),
            ("HOME", "JAVA_HOME", false),
            ("DB1_HOST", "DB2_HOST", false),
            ("worker-a", "worker-b", false),
        ];
        for (written, right, expected) in cases {
            assert_eq!(super::is_typo(written, right, 1), expected, "{written}");
        }
    }

    #[test]
    fn only_similar_names_are_offered() {
        let cases = [
            ("wbe", Some("web")),
            ("web", Some("web-config")),
            ("WEB_CONFIG", Some("web-config")),
            ("setings", Some("settings")),
            ("mq", None),
            ("cache", None),
            ("", None),
        ];
        for (name, expected) in cases {
            assert_eq!(
                super::nearest(name, ["db", "web", "web-config", "settings"]),
                expected,
                "{name}"
            );
        }
    }
}
