//! Compares RBAC rules: finds the permissions in some rules that others do not cover.
//! This prevents privilege escalation.
//!
//! A rule is a product of its verbs, resources, groups and names. Three lists of a
//! thousand values are 10⁹ permissions. But the same owned rules usually allow many
//! values of a list. Such values form a class, and only the classes are multiplied.

use std::collections::{BTreeSet, HashMap};

use super::rbac::Rule;

/// Greatest number of comparisons for one rule. Permissions beyond it count as not
/// covered.
const MAX_STEPS: usize = 5_000_000;

/// Greatest number of missing rules reported for one rule.
const MAX_PIECES: usize = 100;

/// Indices of owned rules, sorted.
type Rules = Vec<usize>;

/// The permissions in `asked` that the rules `owned` do not cover.
pub fn uncovered(owned: &[Rule], asked: &[Rule]) -> Vec<Rule> {
    let index = Index::of(owned);
    asked.iter().flat_map(|rule| index.uncovered(rule)).collect()
}

/// The owned rules by each value that they name.
#[derive(Default)]
struct Index<'a> {
    verbs: HashMap<&'a str, Rules>,
    groups: HashMap<&'a str, Rules>,
    resources: HashMap<&'a str, Rules>,
    names: HashMap<&'a str, Rules>,
    /// Rules for all names.
    unnamed: Rules,
    urls: HashMap<&'a str, Rules>,
    /// Paths that end with `*`, without it.
    prefixes: HashMap<&'a str, Rules>,
    /// Lengths of these paths.
    lengths: BTreeSet<usize>,
}

/// One list of an asked rule, divided into classes.
struct List<'a> {
    /// The owned rules that allow any value.
    any: &'a [usize],
    classes: Vec<Class>,
}

/// Values that the same owned rules allow, without the rules for any value.
struct Class {
    values: Vec<String>,
    rules: Rules,
}

impl<'a> Index<'a> {
    fn of(owned: &'a [Rule]) -> Self {
        let mut index = Self::default();
        for (at, rule) in owned.iter().enumerate() {
            for (map, values) in [
                (&mut index.verbs, &rule.verbs),
                (&mut index.groups, &rule.api_groups),
                (&mut index.resources, &rule.resources),
                (&mut index.names, &rule.resource_names),
                (&mut index.urls, &rule.non_resource_urls),
            ] {
                values.iter().for_each(|value| map.entry(value).or_default().push(at));
            }
            if rule.resource_names.is_empty() {
                index.unnamed.push(at);
            }
            for start in rule.non_resource_urls.iter().filter_map(|url| url.strip_suffix('*')) {
                index.prefixes.entry(start).or_default().push(at);
                index.lengths.insert(start.len());
            }
        }
        index
    }

    fn uncovered(&self, asked: &Rule) -> Vec<Rule> {
        let mut missing = Vec::new();
        let mut steps = MAX_STEPS;
        let verbs = List::of(&asked.verbs, &self.verbs, |verb| union([self.verbs.get(verb)]));
        let urls = List {
            any: any(&self.prefixes, ""),
            classes: classes(&asked.non_resource_urls, |url| self.allowing_url(url)),
        };
        multiply([&verbs, &urls], &mut steps, &mut |[verbs, urls]| {
            missing.push(Rule { verbs, non_resource_urls: urls, ..Rule::default() });
        });
        let groups = List::of(&asked.api_groups, &self.groups, |one| union([self.groups.get(one)]));
        let resources =
            List::of(&asked.resources, &self.resources, |one| self.allowing_resource(one));
        let names = List {
            any: &self.unnamed,
            classes: match asked.resource_names.as_slice() {
                [] => vec![Class { values: Vec::new(), rules: Vec::new() }],
                names => classes(names, |name| union([self.names.get(name)])),
            },
        };
        let lists = [&verbs, &groups, &resources, &names];
        multiply(lists, &mut steps, &mut |[verbs, groups, resources, names]| {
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

    fn allowing_resource(&self, resource: &str) -> Rules {
        let any = resource.split_once('/').map(|(_, subresource)| format!("*/{subresource}"));
        let any = any.and_then(|any| self.resources.get(any.as_str()));
        union([self.resources.get(resource), any])
    }

    fn allowing_url(&self, url: &str) -> Rules {
        let starts = self.lengths.range(1..).take_while(|&&length| length <= url.len());
        let by_start = starts.filter_map(|&length| self.prefixes.get(url.get(..length)?));
        union(by_start.map(Some).chain([self.urls.get(url)]))
    }
}

impl<'a> List<'a> {
    /// A list in which `*` stands for any value.
    fn of(
        values: &[String],
        owned: &'a HashMap<&str, Rules>,
        allowed_by: impl Fn(&str) -> Rules,
    ) -> Self {
        Self { any: any(owned, "*"), classes: classes(values, allowed_by) }
    }

    fn allows(&self, class: usize, rule: &usize) -> bool {
        self.any.binary_search(rule).is_ok()
            || self.classes[class].rules.binary_search(rule).is_ok()
    }
}

fn any<'a>(owned: &'a HashMap<&str, Rules>, star: &str) -> &'a [usize] {
    owned.get(star).map_or(&[], Vec::as_slice)
}

/// The union of sorted lists.
fn union<'a>(lists: impl IntoIterator<Item = Option<&'a Rules>>) -> Rules {
    let mut all: Rules = lists.into_iter().flatten().flatten().copied().collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn classes(values: &[String], allowed_by: impl Fn(&str) -> Rules) -> Vec<Class> {
    let mut classes: Vec<Class> = Vec::new();
    let mut known: HashMap<Rules, usize> = HashMap::new();
    for value in values {
        let at = *known.entry(allowed_by(value)).or_insert_with_key(|rules| {
            classes.push(Class { values: Vec::new(), rules: rules.clone() });
            classes.len() - 1
        });
        classes[at].values.push(value.clone());
    }
    classes
}

/// Calls `missing` for each combination of classes that no single owned rule allows,
/// and for the one at which `steps` run out.
fn multiply<const N: usize>(
    lists: [&List<'_>; N],
    steps: &mut usize,
    missing: &mut dyn FnMut([Vec<String>; N]),
) {
    if lists.iter().any(|list| list.classes.is_empty()) {
        return;
    }
    let mut at = [0; N];
    loop {
        let choices =
            |list: &usize| lists[*list].any.len() + lists[*list].classes[at[*list]].rules.len();
        let fewest = (0..N).min_by_key(choices).unwrap_or(0);
        let candidates = lists[fewest].any.iter().chain(&lists[fewest].classes[at[fewest]].rules);
        let mut looked = 1;
        let allowed = candidates
            .inspect(|_| looked += 1)
            .any(|rule| lists.iter().zip(at).all(|(list, class)| list.allows(class, rule)));
        *steps = steps.saturating_sub(looked);
        if !allowed || *steps == 0 {
            *steps = steps.saturating_sub(MAX_STEPS / MAX_PIECES);
            missing(std::array::from_fn(|list| lists[list].classes[at[list]].values.clone()));
        }
        // Counts up to the next combination.
        let next = (0..N).find(|&list| {
            at[list] = (at[list] + 1) % lists[list].classes.len();
            at[list] != 0
        });
        if next.is_none() || *steps == 0 {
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
        // A separate owned rule for each value makes each value a class.
        let own: Vec<Rule> = (0..3000)
            .map(|n| rule(&[&format!("g{n}")], &[&format!("r{n}")], &[&format!("v{n}")]))
            .collect();
        bounded("long lists", || {
            assert_eq!(
                uncovered(&[rule(&[""], &["pods"], &["get"])], std::slice::from_ref(&long)).len(),
                1
            );
            assert!(uncovered(std::slice::from_ref(&long), std::slice::from_ref(&long)).is_empty());
            assert!(!uncovered(&own, std::slice::from_ref(&long)).is_empty());
        });
    }
}
