//! Compares two sets of RBAC rules, and finds the requested permissions that the owned rules do not
//! cover. This check prevents privilege escalation.
//!
//! A rule grants every combination of its verbs, resources, API groups and names. Three lists with
//! a thousand values each give 10⁹ permissions, which are too many to check one by one. But usually
//! the same owned rules allow many values of a list. Such values form an equivalence class, and
//! only the combinations of classes are checked.

use std::collections::{BTreeSet, HashMap};

use super::rbac::Rule;

/// A user may grant an RBAC rule only if the user already has all its permissions. This is the
/// maximum number of comparisons for checking one rule. If the check needs more, the user is
/// treated as lacking the permissions.
const MAX_STEPS: usize = 5_000_000;

/// If a user tries to grant an RBAC rule without having all its permissions, the error lists the
/// missing permissions. This is the maximum number of entries for one rule.
const MAX_REPORTED_PARTS: usize = 100;

/// A subset of the RBAC rules that a user already has. It is a sorted list of indexes into the
/// slice of all these rules.
type RuleIndexes = Vec<usize>;

/// Returns the permissions in the rules `requested` that the rules `owned` do not cover. The result
/// is empty if all permissions are covered.
pub(crate) fn uncovered(owned: &[Rule], requested: &[Rule]) -> Vec<Rule> {
    let index = OwnedRulesIndex::new(owned);
    requested.iter().flat_map(|rule| index.missing_permissions_for_rule(rule)).collect()
}

/// An index of the RBAC rules that a user already has through role bindings. For each verb, API
/// group, resource, name and URL, it lists the rules that contain this value.
#[derive(Default)]
struct OwnedRulesIndex<'a> {
    verbs: HashMap<&'a str, RuleIndexes>,
    groups: HashMap<&'a str, RuleIndexes>,
    resources: HashMap<&'a str, RuleIndexes>,
    names: HashMap<&'a str, RuleIndexes>,
    /// The rules without `resourceNames`, which apply to objects of any name.
    for_all_names: RuleIndexes,
    urls: HashMap<&'a str, RuleIndexes>,
    /// The rules that have a URL pattern ending with `*`. The key is the pattern without the `*`.
    url_prefixes: HashMap<&'a str, RuleIndexes>,
    /// The lengths of all keys in `url_prefixes`.
    url_prefix_lengths: BTreeSet<usize>,
}

/// A user wants to grant an RBAC rule. This is one list of that rule, such as its verbs, divided
/// into groups (classes) of values. Two values are in the same group if the user's existing rules
/// that allow them are exactly the same.
struct ValuesGroupedByAllowingRules<'a> {
    /// The user's existing RBAC rules that allow every value of this list, for example with `*`.
    wildcard_rules: &'a [usize],
    classes: Vec<ValuesAllowedBySameRules>,
}

/// A user wants to grant an RBAC rule. This is a group of values from that rule, such as verbs. The
/// user's existing rules that allow a value are the same for every value of the group. `rules`
/// lists those rules. It leaves out the wildcard rules, which allow every value.
struct ValuesAllowedBySameRules {
    values: Vec<String>,
    rules: RuleIndexes,
}

impl<'a> OwnedRulesIndex<'a> {
    fn new(owned: &'a [Rule]) -> Self {
        let mut index = Self::default();
        for (rule_index, rule) in owned.iter().enumerate() {
            for (map, values) in [
                (&mut index.verbs, &rule.verbs),
                (&mut index.groups, &rule.api_groups),
                (&mut index.resources, &rule.resources),
                (&mut index.names, &rule.resource_names),
                (&mut index.urls, &rule.non_resource_urls),
            ] {
                values.iter().for_each(|value| map.entry(value).or_default().push(rule_index));
            }
            if rule.resource_names.is_empty() {
                index.for_all_names.push(rule_index);
            }
            for prefix in rule.non_resource_urls.iter().filter_map(|url| url.strip_suffix('*')) {
                index.url_prefixes.entry(prefix).or_default().push(rule_index);
                index.url_prefix_lengths.insert(prefix.len());
            }
        }
        index
    }

    fn missing_permissions_for_rule(&self, requested: &Rule) -> Vec<Rule> {
        let mut missing = Vec::new();
        let mut steps_left = MAX_STEPS;
        let verbs = ValuesGroupedByAllowingRules::with_star_wildcard(
            &requested.verbs,
            &self.verbs,
            |verb| sorted_union([self.verbs.get(verb)]),
        );
        let urls = ValuesGroupedByAllowingRules {
            wildcard_rules: wildcard_rules(&self.url_prefixes, ""),
            classes: group_values_by_allowing_rules(&requested.non_resource_urls, |url| {
                self.rules_allowing_url(url)
            }),
        };
        find_missing_permissions([&verbs, &urls], &mut steps_left, &mut |[verbs, urls]| {
            missing.push(Rule { verbs, non_resource_urls: urls, ..Rule::default() });
        });
        let groups = ValuesGroupedByAllowingRules::with_star_wildcard(
            &requested.api_groups,
            &self.groups,
            |group| sorted_union([self.groups.get(group)]),
        );
        let resources = ValuesGroupedByAllowingRules::with_star_wildcard(
            &requested.resources,
            &self.resources,
            |resource| self.rules_allowing_resource(resource),
        );
        let names = ValuesGroupedByAllowingRules {
            wildcard_rules: &self.for_all_names,
            classes: match requested.resource_names.as_slice() {
                [] => vec![ValuesAllowedBySameRules { values: Vec::new(), rules: Vec::new() }],
                names => group_values_by_allowing_rules(names, |name| {
                    sorted_union([self.names.get(name)])
                }),
            },
        };
        let lists = [&verbs, &groups, &resources, &names];
        find_missing_permissions(lists, &mut steps_left, &mut |[
            verbs,
            groups,
            resources,
            names,
        ]| {
            missing.push(Rule {
                verbs,
                api_groups: groups,
                resources,
                resource_names: names,
                ..Rule::default()
            });
        });
        missing
    }

    fn rules_allowing_resource(&self, resource: &str) -> RuleIndexes {
        let wildcard_pattern =
            resource.split_once('/').map(|(_, subresource)| format!("*/{subresource}"));
        let wildcard_rules =
            wildcard_pattern.and_then(|pattern| self.resources.get(pattern.as_str()));
        sorted_union([self.resources.get(resource), wildcard_rules])
    }

    fn rules_allowing_url(&self, url: &str) -> RuleIndexes {
        let prefix_lengths =
            self.url_prefix_lengths.range(1..).take_while(|&&length| length <= url.len());
        let by_prefix =
            prefix_lengths.filter_map(|&length| self.url_prefixes.get(url.get(..length)?));
        sorted_union(by_prefix.map(Some).chain([self.urls.get(url)]))
    }
}

impl<'a> ValuesGroupedByAllowingRules<'a> {
    /// Groups `values`, such as verbs. Values share a group if the same existing RBAC rules of the
    /// user allow them. Use this function for lists where `*` allows every value. `allowed_by`
    /// returns the rules that allow a value without using `*`.
    fn with_star_wildcard(
        values: &[String],
        owned: &'a HashMap<&str, RuleIndexes>,
        allowed_by: impl Fn(&str) -> RuleIndexes,
    ) -> Self {
        Self {
            wildcard_rules: wildcard_rules(owned, "*"),
            classes: group_values_by_allowing_rules(values, allowed_by),
        }
    }

    fn is_value_group_allowed_by_rule(&self, class: usize, rule: &usize) -> bool {
        self.wildcard_rules.binary_search(rule).is_ok()
            || self.classes[class].rules.binary_search(rule).is_ok()
    }
}

fn wildcard_rules<'a>(owned: &'a HashMap<&str, RuleIndexes>, wildcard: &str) -> &'a [usize] {
    owned.get(wildcard).map_or(&[], Vec::as_slice)
}

/// Merges lists of rule indexes into one sorted list without duplicates.
fn sorted_union<'a>(lists: impl IntoIterator<Item = Option<&'a RuleIndexes>>) -> RuleIndexes {
    let mut all: RuleIndexes = lists.into_iter().flatten().flatten().copied().collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn group_values_by_allowing_rules(
    values: &[String],
    allowed_by: impl Fn(&str) -> RuleIndexes,
) -> Vec<ValuesAllowedBySameRules> {
    let mut classes: Vec<ValuesAllowedBySameRules> = Vec::new();
    let mut class_by_rules: HashMap<RuleIndexes, usize> = HashMap::new();
    for value in values {
        let class_index = *class_by_rules.entry(allowed_by(value)).or_insert_with_key(|rules| {
            classes.push(ValuesAllowedBySameRules { values: Vec::new(), rules: rules.clone() });
            classes.len() - 1
        });
        classes[class_index].values.push(value.clone());
    }
    classes
}

/// Finds the permissions in an RBAC rule that the user does not have. `lists` contains the rule's
/// lists, such as its verbs and resources, each divided into groups of values.
///
/// The function checks every combination of one group from each list. It calls `missing` for each
/// combination that no single existing rule of the user allows. If `steps_left` reaches zero, it
/// also reports the current combination as missing, and stops.
fn find_missing_permissions<const N: usize>(
    lists: [&ValuesGroupedByAllowingRules<'_>; N],
    steps_left: &mut usize,
    missing: &mut dyn FnMut([Vec<String>; N]),
) {
    if lists.iter().any(|list| list.classes.is_empty()) {
        return;
    }
    // The loop tries every way to choose one group of values from each list (verbs, resources and
    // so on). `current[i]` is the index of the group that is chosen from list `i`.
    let mut current = [0; N];
    loop {
        // Look for one existing rule of the user that allows the chosen values of all lists. Such a
        // rule must be among the allowing rules of each list. So search only the list with the
        // fewest allowing rules.
        let rule_count = |list: &usize| {
            lists[*list].wildcard_rules.len() + lists[*list].classes[current[*list]].rules.len()
        };
        let fewest = (0..N).min_by_key(rule_count).unwrap_or(0);
        let class_rules = &lists[fewest].classes[current[fewest]].rules;
        let candidates = lists[fewest].wildcard_rules.iter().chain(class_rules);
        let mut steps_used = 1;
        let allowed = candidates.inspect(|_| steps_used += 1).any(|rule| {
            lists
                .iter()
                .zip(current)
                .all(|(list, class)| list.is_value_group_allowed_by_rule(class, rule))
        });
        *steps_left = steps_left.saturating_sub(steps_used);
        if !allowed || *steps_left == 0 {
            // For each missing permission, subtract a large amount from the remaining comparisons.
            // At most `MAX_REPORTED_PARTS` missing permissions are thus reported.
            *steps_left = steps_left.saturating_sub(MAX_STEPS / MAX_REPORTED_PARTS);
            missing(std::array::from_fn(|list| lists[list].classes[current[list]].values.clone()));
        }
        // Choose the next combination of value groups. `current` advances like a counter that has
        // one digit for each list.
        let next = (0..N).find(|&list| {
            current[list] = (current[list] + 1) % lists[list].classes.len();
            current[list] != 0
        });
        if next.is_none() || *steps_left == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::bounded;

    use super::*;

    fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Rule {
        let list = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        Rule {
            api_groups: list(groups),
            resources: list(resources),
            verbs: list(verbs),
            ..Rule::default()
        }
    }

    #[test]
    fn missing_permissions_are_reported() {
        let named = |name: &str| Rule {
            resource_names: vec![name.to_owned()],
            ..rule(&[""], &["pods"], &["get"])
        };
        let path = |url: &str| Rule {
            non_resource_urls: vec![url.to_owned()],
            ..rule(&[], &[], &["get"])
        };
        let pods = rule(&[""], &["pods"], &["get", "list"]);
        let get = |resource: &str| rule(&[""], &[resource], &["get"]);
        #[rustfmt::skip]
        let cases = [
            ("same", vec![pods.clone()], vec![pods.clone()], vec![]),
            ("one verb more", vec![pods.clone()], vec![rule(&[""], &["pods"], &["get", "create"])], vec![rule(&[""], &["pods"], &["create"])]),
            ("all verbs", vec![pods.clone()], vec![rule(&[""], &["pods"], &["*"])], vec![rule(&[""], &["pods"], &["*"])]),
            ("by the star", vec![rule(&["*"], &["*"], &["*"])], vec![pods.clone(), named("x")], vec![]),
            ("split over rules", vec![get("pods"), rule(&[""], &["pods"], &["list"])], vec![pods.clone()], vec![]),
            ("crosswise", vec![get("pods"), rule(&[""], &["nodes"], &["list"])], vec![rule(&[""], &["pods", "nodes"], &["get", "list"])], vec![rule(&[""], &["pods"], &["list"]), get("nodes")]),
            ("a name of all", vec![pods.clone()], vec![named("x")], vec![]),
            ("all of a name", vec![named("x")], vec![get("pods")], vec![get("pods")]),
            ("another name", vec![named("x")], vec![named("y")], vec![named("y")]),
            ("subresource", vec![pods.clone()], vec![get("pods/exec")], vec![get("pods/exec")]),
            ("any scale", vec![get("*/scale")], vec![get("pods/scale")], vec![]),
            ("nothing owned", vec![], vec![pods.clone()], vec![pods.clone()]),
            ("a path below", vec![path("/healthz/*")], vec![path("/healthz/ping")], vec![]),
            ("a path beside", vec![path("/healthz/*")], vec![path("/healthz")], vec![path("/healthz")]),
            ("all paths", vec![path("/healthz/*")], vec![path("*")], vec![path("*")]),
            ("a narrower star", vec![path("/a*")], vec![path("/ab*")], vec![]),
        ];
        for (name, owned, wanted, missing) in cases {
            assert_eq!(uncovered(&owned, &wanted), missing, "{name}");
        }
    }

    #[test]
    fn long_lists_are_not_written_out() {
        let many = |prefix: &str| (0..3000).map(|n| format!("{prefix}{n}")).collect::<Vec<_>>();
        let long = Rule {
            api_groups: many("g"),
            resources: many("r"),
            resource_names: many("n"),
            verbs: many("v"),
            ..Rule::default()
        };
        // In the worst case, each value is allowed by a different owned rule, so each value forms
        // its own class.
        let owned: Vec<Rule> = (0..3000)
            .map(|n| rule(&[&format!("g{n}")], &[&format!("r{n}")], &[&format!("v{n}")]))
            .collect();
        bounded("long lists", || {
            assert_eq!(
                uncovered(&[rule(&[""], &["pods"], &["get"])], std::slice::from_ref(&long)).len(),
                1
            );
            assert!(uncovered(std::slice::from_ref(&long), std::slice::from_ref(&long)).is_empty());
            assert!(!uncovered(&owned, std::slice::from_ref(&long)).is_empty());
        });
    }
}
