//! Finds the name that a user probably meant, for suggestions such as "Did you mean web?".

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
