//! Checks that modules have no circular imports. This applies to the top-level modules of every
//! crate, and to the modules of a group, which is a directory whose `mod.rs` only declares modules.
//! Also checks the direction of the imports in the agent's module `pod`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::read_product_code;

/// Maps each module to the modules that it imports. Imports in tests are left out.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// For each crate, the modules whose circular imports are tolerated. Do not add to this list.
const TOLERATED_CYCLES: &[(&str, &str)] = &[
    ("api/src", "catalogue custom expressions kinds managed versions warnings"),
    ("api/cel/src", "ast check env estimate eval lexer parser program run types value"),
];

#[test]
fn top_level_modules_have_no_circular_imports() {
    let roots = crate::files(|name| name == "lib.rs");
    assert!(roots.len() > 20, "crates are found: {roots:?}");
    let mut complaints = Vec::new();
    for root in roots {
        let dir = root.parent().unwrap();
        let graph = build_import_graph(&root, "crate::");
        if dir.ends_with("agent/src") {
            assert!(graph["agent"].contains("pod"), "imports are found: {graph:?}");
        }
        let found = modules_in_cycles(&graph);
        let tolerated = TOLERATED_CYCLES.iter().find(|(known, _)| dir.ends_with(known));
        let tolerated = tolerated.map_or("", |(_, modules)| modules);
        if found.join(" ") != tolerated {
            complaints.push(format!("{}: {:?}, not {tolerated:?}", dir.display(), found.join(" ")));
            for module in &found {
                let back: Vec<_> =
                    graph[*module].iter().filter(|to| found.contains(&to.as_str())).collect();
                complaints.push(format!("    {module} imports {back:?}"));
            }
        }
    }
    assert!(complaints.is_empty(), "modules in circles of imports:\n{}", complaints.join("\n"));
}

/// A group is a directory whose `mod.rs` only declares modules.
#[test]
fn the_members_of_a_group_have_no_circular_imports() {
    let mut groups = 0;
    for source in ["apiserver/src", "controllers/src"] {
        for entry in std::fs::read_dir(crate::repository().join(source)).unwrap() {
            let (name, root) =
                entry.map(|entry| (entry.file_name(), entry.path().join("mod.rs"))).unwrap();
            if root.exists()
                && read_product_code(&root)
                    .lines()
                    .all(|line| line.is_empty() || line.contains("mod "))
            {
                let graph = build_import_graph(&root, &format!("crate::{}::", name.display()));
                assert!(modules_in_cycles(&graph).is_empty(), "{root:?}: {graph:?}");
                groups += 1;
            }
        }
    }
    assert!(groups > 5, "groups are found");
}

/// A pod worker observes, plans, applies and reports. Each step may import the earlier steps, but
/// no later one, so that a student can read them in this order.
#[test]
fn the_imports_of_a_pod_run_one_way() {
    let root = crate::repository().join("agent/src/pod/mod.rs");
    let graph = build_import_graph(&root, "crate::pod::");
    assert!(modules_in_cycles(&graph).is_empty(), "{graph:?}");
    assert!(graph["model"].is_empty(), "the model imports {:?}", graph["model"]);

    let steps = ["model", "plan", "apply", "status"];
    for (index, step) in steps.iter().enumerate() {
        assert!(graph["worker"].contains(*step), "the worker's import of {step} is found");
        let reached = modules_reached_from(&graph, step);
        for later_step in &steps[index + 1..] {
            assert!(!reached.contains(later_step), "{step} depends on {later_step}");
        }
    }

    // These steps only decide, so they need neither the runtime nor the API client of the context.
    for step in ["plan", "status"] {
        assert!(!modules_reached_from(&graph, step).contains("context"), "{step} can act");
    }
}

/// The listing of each of these directories serves as a table of contents, so it must fit on one
/// screen.
#[test]
fn grouped_directories_stay_short() {
    for source in ["apiserver/src", "controllers/src", "store/src", "cli/src"] {
        let mut directories = vec![crate::repository().join(source)];
        while let Some(directory) = directories.pop() {
            let entries = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
            let entries = Vec::from_iter(entries);
            assert!(entries.len() <= 25, "group the entries of {}", directory.display());
            directories.extend(entries.into_iter().filter(|entry| entry.is_dir()));
        }
    }
}

#[test]
fn a_circle_is_found_and_named() {
    let graph = |edges: &[(&str, &str)]| {
        let mut graph = ImportGraph::new();
        for (from, to) in edges {
            graph.entry((*from).into()).or_default().insert((*to).into());
        }
        graph
    };
    assert!(modules_in_cycles(&graph(&[("a", "b"), ("a", "c"), ("b", "c")])).is_empty());
    assert_eq!(modules_in_cycles(&graph(&[("a", "b"), ("b", "c"), ("c", "b")])), ["b", "c"]);
}

#[test]
fn each_path_of_a_nested_list_is_found() {
    assert_eq!(first_path_segments("a::b;"), ["a"]);
    assert_eq!(first_path_segments("{a::{b, c}, D,\n e}; f"), ["a", "D", "e"]);
}

/// Builds the import graph of the crate or group whose root file is `root`. `prefix` is the start
/// of the paths that lead to its modules, such as `crate::`.
fn build_import_graph(root: &Path, prefix: &str) -> ImportGraph {
    let code = read_product_code(root);
    let modules = declared_modules(&code);
    // If the root re-exports a name, an import of that name counts as an import of the module that
    // defines it.
    let mut homes: BTreeMap<&str, &str> = BTreeMap::new();
    for item in code.split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let mut names =
            item.split(is_separator).filter(|name| !["", "self", "crate"].contains(name));
        if let Some(home) = names.next().filter(|home| modules.iter().any(|known| known == home)) {
            homes.extend(names.map(|name| (name, home)));
        }
    }
    homes.extend(modules.iter().map(|module| (module.as_str(), module.as_str())));
    let imports = |module: &String| {
        let mut names = BTreeSet::new();
        collect_imports(root.parent().unwrap(), module, prefix, 1, &mut names);
        let imported = names.iter().filter_map(|name| homes.get(name.as_str()));
        imported.filter(|home| *home != module).map(|home| (*home).to_owned()).collect()
    };
    modules.iter().map(|module| (module.clone(), imports(module))).collect()
}

/// Adds to `imports` the names that `module` and its submodules import from the root. The module is
/// in the directory `dir`, `depth` levels below the root.
fn collect_imports(
    dir: &Path,
    module: &str,
    prefix: &str,
    depth: usize,
    imports: &mut BTreeSet<String>,
) {
    let inner = dir.join(module);
    let file = dir.join(format!("{module}.rs"));
    let code = read_product_code(&if file.exists() { file } else { inner.join("mod.rs") });
    for root in [prefix.to_owned(), "super::".repeat(depth)] {
        imports.extend(code.split(&root).skip(1).flat_map(first_path_segments).map(str::to_owned));
    }
    for submodule in declared_modules(&code) {
        collect_imports(&inner, &submodule, prefix, depth + 1, imports);
    }
}

/// Returns the first segment of the path at the start of `text`. If `text` starts with a list in
/// braces, returns the first segment of each path in the list.
fn first_path_segments(text: &str) -> Vec<&str> {
    let mut starts = vec![0];
    let mut depth = 0;
    for (offset, c) in text.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (c, depth) {
            (_, 0) => break,
            ('{' | ',', 1) => starts.push(offset + 1),
            _ => {}
        }
    }
    let names =
        starts.iter().filter_map(|&start| text[start..].trim_start().split(is_separator).next());
    names.filter(|name| !name.is_empty()).collect()
}

fn is_separator(c: char) -> bool {
    !c.is_ascii_alphanumeric() && c != '_'
}

/// Returns the names of the modules that `code` declares with `mod NAME;`. Inline modules are left
/// out.
fn declared_modules(code: &str) -> Vec<String> {
    let declared = code.lines().filter_map(|line| line.strip_suffix(';')?.split_once("mod "));
    let declared = declared.filter(|(before, _)| before.is_empty() || before.starts_with("pub"));
    declared.map(|(_, name)| name.to_owned()).collect()
}

/// Returns the modules that are part of an import cycle.
fn modules_in_cycles(graph: &ImportGraph) -> Vec<&str> {
    let modules = graph.keys().map(String::as_str);
    modules.filter(|module| modules_reached_from(graph, module).contains(module)).collect()
}

/// Returns the modules that `start` imports, directly or through other modules.
fn modules_reached_from<'a>(graph: &'a ImportGraph, start: &str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut open = Vec::from_iter(graph.get(start).into_iter().flatten());
    while let Some(module) = open.pop() {
        if reached.insert(module.as_str()) {
            open.extend(graph.get(module).into_iter().flatten());
        }
    }
    reached
}

/// Students read `agent/src/pod` to learn Kubernetes' rules, so that code must not mention the
/// mesh. Add-ons such as the mesh connect through `agent/src/add_on.rs`.
#[test]
fn the_life_cycle_of_a_pod_knows_no_mesh() {
    let directory = crate::repository().join("agent/src/pod");
    let mut files = crate::files(|name| name.ends_with(".rs"));
    files.retain(|file| file.starts_with(&directory));
    assert!(files.len() > 20);
    for file in files {
        assert!(
            !crate::read_product_code(&file).to_lowercase().contains("mesh"),
            "{file:?} names the mesh"
        );
    }
}
