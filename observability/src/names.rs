//! Finds the name that a mistyped one was meant to be.

/// The candidate that differs from `name` only by a slip, by case, or by an added word.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = |text: &str| text.to_lowercase().replace('_', "-");
    let wanted = plain(name);
    let allowed = (wanted.len() / 3).min(2);
    let extends = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|rest| rest.starts_with(['-', '.']))
            || long.strip_suffix(short).is_some_and(|rest| rest.ends_with('-'))
    };
    let rank = |candidate: &'a str| {
        let other = plain(candidate);
        let slips =
            (0..=allowed).find(|&most| is_within(most, wanted.as_bytes(), other.as_bytes()));
        let has_added_word = extends(&other, &wanted) || extends(&wanted, &other);
        Some((slips.or(has_added_word.then_some(allowed + 1))?, candidate))
    };
    let others = candidates.into_iter().filter(|candidate| *candidate != name);
    others.filter_map(rank).min().map(|(_, candidate)| candidate)
}

/// Whether so many insertions, deletions, replacements or swaps make two texts equal.
fn is_within(slips: usize, a: &[u8], b: &[u8]) -> bool {
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let a = &a[common..];
    let b = &b[common..];
    if slips == 0 || a.is_empty() || b.is_empty() {
        return a.len() + b.len() <= slips;
    }
    let swap = (a.get(1) == b.first() && b.get(1) == a.first()).then_some((2, 2));
    let mut edits = [(1, 0), (0, 1), (1, 1)].into_iter().chain(swap);
    edits.any(|(of_a, of_b)| is_within(slips - 1, &a[of_a..], &b[of_b..]))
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
