//! Chooses the cluster name for the dashboard's header, so that users can tell the tabs of several
//! clusters apart.
//!
//! All kubeconfigs that Skiff writes call their cluster `skiff`. So a lab or a lesson is recognized
//! by the directory of its kubeconfig, and any other cluster by its context.

use std::path::Path;

use serde_json::{Value, json};

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::kubeconfig;

/// Returns a JSON object with the cluster's display name and the address of its API server.
pub(super) async fn cluster_name_and_server(session: &Session) -> Value {
    let server = session.server_url().ok().and_then(http::Uri::authority);
    let port = server.and_then(http::uri::Authority::port_u16);
    let paths = kubeconfig::kubeconfig_paths(&session.global);
    let name = match paths.iter().find_map(|path| local_lab_name(path, port?)) {
        Some(name) => name,
        None => {
            // Do not load the kubeconfig again if it comes from a pipe, because a pipe can be read
            // only once.
            let has_pipe = paths.iter().any(|path| path.exists() && !path.is_file());
            let current = || kubeconfig::load(&session.global).ok()??.current_context;
            let given = session.global.context.clone().filter(|name| !name.is_empty());
            let context = given.or_else(|| if has_pipe { None } else { current() });
            let is_lab = session.get("/skiff/slow").await.is_ok_and(|mode| mode["lab"] == true);
            name_from_context(&context.unwrap_or_default(), is_lab)
        }
    };
    json!({"name": name, "server": server.map_or("", http::uri::Authority::as_str)})
}

/// Returns the name of the lab or lesson whose directory contains this kubeconfig. Returns `None`
/// if there is no such lab, or if its API server does not use `port`.
fn local_lab_name(kubeconfig: &Path, port: u16) -> Option<String> {
    let file = kubeconfig.canonicalize().ok()?;
    let dir = file.parent()?;
    let plan: Value = serde_json::from_slice(&std::fs::read(dir.join("lab.json")).ok()?).ok()?;
    if plan["port"] != port {
        return None;
    }
    if dir.ends_with("lab") && dir.with_file_name("skiff-learn.json").exists() {
        return Some("Lesson".to_owned());
    }
    Some(format!("Lab {}", dir.file_name()?.to_string_lossy()))
}

fn name_from_context(context: &str, is_lab: bool) -> String {
    let kind = if is_lab { "Lab" } else { "Cluster" };
    match context.strip_prefix("skiff-user-") {
        Some(user) => format!("{kind}, as {user}"),
        None => {
            format!("{kind} {}", context.trim_start_matches("kubernetes-admin@")).trim().to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_context_names_its_cluster() {
        for (context, is_lab, expected) in [
            ("kubernetes-admin@skiff", false, "Cluster skiff"),
            ("home", false, "Cluster home"),
            ("skiff-user-ada", true, "Lab, as ada"),
            ("", false, "Cluster"),
        ] {
            assert_eq!(name_from_context(context, is_lab), expected);
        }
    }

    #[test]
    fn a_directory_names_its_lab_or_lesson() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("lab");
        let file = dir.join("admin.kubeconfig");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(&file, "").unwrap();
        assert_eq!(local_lab_name(&file, 4000), None);
        std::fs::write(dir.join("lab.json"), r#"{"port": 4000}"#).unwrap();
        assert_eq!(local_lab_name(&file, 4000).unwrap(), "Lab lab");
        assert_eq!(local_lab_name(&file, 6443), None, "another context of the file");
        std::fs::write(root.path().join("skiff-learn.json"), "").unwrap();
        assert_eq!(local_lab_name(&file, 4000).unwrap(), "Lesson");
    }
}
