//! Finds the function in Skiff's source code that is responsible for a component's action, such as
//! the creation of a pod. A user who runs a paused lab cluster step by step sees this function
//! beside each action.
//!
//! The table `sources.txt` lists these functions, so the controllers need no code to report them.
//! The tests in this file check that the table matches the code.

use super::Step;

const TABLE: &str = include_str!("sources.txt");

/// Looks up the function in Skiff's source code that makes the component `actor` take an `action`,
/// such as `update pods/status`.
///
/// The result is a `Step` in which only `file`, `function` and `rule` (an explanation of the
/// decision) are set. These fields are empty if the component is unknown.
pub fn decided_by(actor: &str, action: &str) -> Step {
    let applies = |pattern: &str| {
        pattern == "*"
            || pattern
                .split(' ')
                .all(|word| action.split(' ').any(|action_word| action_word == word))
    };
    let mut rows = source_table_lines_for_component(actor).skip(1).map(split_into_columns);
    let row = rows.find(|[pattern, ..]| applies(pattern)).unwrap_or_default();
    let [_, file, function, rule] = row.map(str::to_owned);
    Step { file, function, rule, ..Step::default() }
}

/// Returns the objects that a `key` from a controller's work queue may refer to. Each object is
/// given as API group, resource, namespace and name. A key looks like `default/web`, `"node-1"` or
/// `Job(default/web)`.
pub fn subjects<'a>(controller: &str, key: &'a str) -> Vec<[&'a str; 4]> {
    let key = key.split_once('(').map_or(key, |(_, inner)| inner).trim_matches([')', '"']);
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    let resources = source_table_lines_for_component(controller)
        .take(1)
        .flat_map(|heading| heading.split(' ').skip(1));
    let resources = resources.map(|resource| resource.split_once('/').unwrap_or(("", resource)));
    resources.map(|(group, resource)| [group, resource, namespace, name]).collect()
}

/// The file `sources.txt` lists the source functions behind the actions of each controller, the
/// scheduler and the agent. Returns the section of that file for the component named `actor`: first
/// the heading, and then the rows.
fn source_table_lines_for_component(actor: &str) -> impl Iterator<Item = &'static str> {
    let names =
        |text: &'static str| text.split_whitespace().take(1).flat_map(|actors| actors.split(','));
    let section = TABLE.split("\n= ").skip(1).find(|text| names(text).any(|name| name == actor));
    section.unwrap_or_default().lines()
}

fn split_into_columns(row: &str) -> [&str; 4] {
    let mut columns = row.split('|');
    std::array::from_fn(|_| columns.next().unwrap_or_default().trim())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;

    fn in_repository(path: &str) -> PathBuf {
        [env!("CARGO_MANIFEST_DIR"), "..", path].iter().collect()
    }

    /// Reads the source code of a file, or of all files in a directory, without the test modules.
    fn read_code_without_tests(path: PathBuf) -> String {
        if let Ok(entries) = fs::read_dir(&path) {
            return entries.map(|entry| read_code_without_tests(entry.unwrap().path())).collect();
        }
        let text = fs::read_to_string(&path).unwrap_or_else(|_| panic!("no {}", path.display()));
        text.split("\nmod tests {").take(1).collect()
    }

    #[test]
    fn every_function_exists() {
        for row in TABLE.lines().filter(|row| !row.starts_with(['#', '='])) {
            let [_, file, function, rule] = split_into_columns(row);
            let code = read_code_without_tests(in_repository(file));
            let is_defined = |next| code.contains(&format!("fn {function}{next}"));
            assert!((is_defined('(') || is_defined('<')) && rule.ends_with('.'), "{row}");
        }
    }

    #[test]
    fn every_controller_has_a_row_for_all_its_writes() {
        let code = read_code_without_tests(in_repository("controllers/src"));
        let name_prefixes =
            [" NAME: &'static str = \"", "CONTROLLER: &'static str = \"", " controller: \""];
        let names =
            Vec::from_iter(name_prefixes.iter().flat_map(|prefix| code.split(prefix).skip(1)));
        assert!(names.len() > 30, "the search finds only {} controllers", names.len());
        for name in names.iter().filter_map(|text| text.split('"').next()) {
            assert_ne!(decided_by(name, "any write").file, "", "add {name} to sources.txt");
        }
    }

    #[test]
    fn the_first_matching_row_applies() {
        assert_eq!(decided_by("replicaset", "create pods").function, "plan_pods");
        let claim_step = decided_by("replicaset", "patch pods");
        assert_eq!(claim_step.function, "plan_adoptions_and_releases");
        assert_eq!(decided_by("replicaset", "update replicasets/status").function, "plan_status");
        assert_eq!(subjects("job", "Job(a/b)")[0], ["batch", "jobs", "a", "b"]);
        assert_eq!(subjects("node-lifecycle", "\"node-1\""), [["", "nodes", "", "node-1"]]);
    }
}
