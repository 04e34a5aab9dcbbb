//! Generates the manual's reference of metrics from the declarations in the source code.
//!
//! Scraping a running cluster would miss the metrics that have no sample yet. A declaration is a
//! metric's name followed by its help text. Each of the two is a string literal, or a constant or
//! variable that is set to a literal. Labels are not part of a declaration, so [`LABELS`] lists
//! them. The test fails for a metric that the tables in this file do not cover.

use std::collections::BTreeMap;

use crate::generated::{check_or_update_page, code_list, escape_markdown, markdown_table};

/// Maps the prefix of a source path to the part of the reference page that lists the metrics from
/// that path. The first match is used.
const PARTS: [(&str, &str); 11] = [
    ("apiserver/", "apiserver"),
    ("scheduler/", "scheduler"),
    ("controllers/", "controllers"),
    ("agent/src/metrics/probes.rs", "probes"),
    ("agent/src/usage/cadvisor.rs", "cadvisor"),
    ("agent/src/usage/resource_metrics.rs", "resource"),
    ("agent/src/server/usage.rs", "slis"),
    ("agent/", "agent"),
    ("gateway/", "gateway"),
    ("mesh/", "mesh"),
    ("lib/", "process"),
];

/// The labels of the metrics. Each entry has a part of the reference page, prefixes of metric
/// names, and the labels of those metrics. The first match is used.
const LABELS: &[(&str, &str, &str)] = &[
    ("apiserver", "aggregator_unavailable", "name"),
    ("apiserver", "apiserver_current_inflight", "request_kind"),
    ("apiserver", "apiserver_current_requests", "verb"),
    ("apiserver", "apiserver_request_duration", "verb group version resource subresource scope"),
    ("apiserver", "apiserver_request_terminations", "code"),
    ("apiserver", "apiserver_request_total", "verb group version resource subresource code"),
    ("apiserver", "apiserver_storage_objects", "resource"),
    ("apiserver", "skiff_backup_", "kind"),
    ("apiserver", "apiserver_rejected skiff_store_", ""),
    ("scheduler", "scheduler_pending_pods", "queue"),
    ("scheduler", "scheduler_schedule_attempts scheduler_scheduling_attempt", "profile result"),
    ("scheduler", "scheduler_preemption_ scheduler_scheduling_algorithm", ""),
    ("controllers", "workqueue_", "name"),
    ("probes", "prober_probe_total", "container namespace pod pod_uid probe_type result"),
    ("cadvisor", "machine_", ""),
    ("cadvisor", "container_fs_limit container_fs_usage", "id"),
    ("cadvisor", "container_fs_", "container id image name namespace pod device"),
    ("cadvisor", "container_cpu_usage", "container id image name namespace pod cpu"),
    ("cadvisor", "container_network_", "container id image name namespace pod interface"),
    ("cadvisor", "container_", "container id image name namespace pod"),
    ("resource", "container_", "container namespace pod"),
    ("resource", "pod_", "namespace pod"),
    ("resource", "node_ resource_scrape_error", ""),
    ("slis", "kubernetes_healthcheck", "name type"),
    ("agent", "kubelet_node_name", "node"),
    ("agent", "kubelet_running_containers", "container_state"),
    ("agent", "kubelet_evictions", "eviction_signal"),
    ("agent", "kubelet_runtime_ kubelet_pod_worker kubelet_cgroup_", "operation_type"),
    ("agent", "kubelet_volume_stats_", "namespace persistentvolumeclaim"),
    ("agent", "storage_operation_duration", "operation_name volume_plugin status"),
    ("agent", "storage_operation_errors", "operation_name volume_plugin"),
    ("agent", "volume_manager_total_volumes", "state"),
    ("agent", "kubelet_certificate_ kubelet_server_ kubelet_image_pull kubelet_pleg_relist", ""),
    ("agent", "kubelet_pod_start kubelet_running_pods kubelet_started_ skiff_agent_", ""),
    ("gateway", "skiff_gateway_requests", "kind namespace route code"),
    ("gateway", "skiff_gateway_request_duration", "kind namespace route"),
    ("gateway", "skiff_gateway_consumer_", "kind namespace route consumer code"),
    ("gateway", "skiff_gateway_tunnel_", "kind namespace route direction"),
    ("gateway", "skiff_gateway_connections skiff_gateway_access_log_", ""),
    ("mesh", "skiff_mesh_requests", "code grpc_status"),
    ("mesh", "skiff_mesh_tcp_bytes", "direction"),
    ("mesh", "skiff_mesh_failures skiff_mesh_refusals skiff_mesh_latency", ""),
    ("mesh", "skiff_mesh_tcp_ skiff_mesh_spans_", ""),
    ("process", "kubernetes_build_info", "git_version major minor"),
    ("process", "skiff_panics_total", "work"),
    ("process", "process_", ""),
];

#[test]
fn reference_is_current() {
    let mut rows = BTreeMap::<&str, Vec<[String; 4]>>::new();
    let mut files = crate::product_files();
    files.retain(|(path, code)| {
        let module = if path.starts_with("lib/util/") {
            "crate::metrics::"
        } else {
            "skiff_util::metrics::"
        };
        let uses_metrics = code.contains(module) || code.contains("prometheus::");
        // Skip `state_metrics.rs`. Its metric names are computed, so the unit tests of `cli` list
        // them.
        (uses_metrics || path.starts_with("lib/util/src/metrics/"))
            && !path.ends_with("/state_metrics.rs")
    });
    for (path, code) in &files {
        for [name, kind, help] in metric_declarations(code) {
            let part = PARTS.iter().find(|(start, _)| path.starts_with(start));
            let part = part.unwrap_or_else(|| panic!("add {path} to PARTS for {name}")).1;
            let labels = LABELS.iter().find(|(labelled_part, starts, _)| {
                *labelled_part == part && starts.split(' ').any(|start| name.starts_with(start))
            });
            let labels = labels.unwrap_or_else(|| panic!("add {name} of {path} to LABELS")).2;
            let row = [
                code_list([name]),
                kind,
                code_list(labels.split_whitespace()),
                escape_markdown(&help),
            ];
            rows.entry(part).or_default().push(row);
        }
    }
    let parts = Vec::from_iter(rows.into_iter().map(|(part, mut rows)| {
        rows.sort();
        (part, markdown_table(["Metric", "Type", "Labels", "Help"], rows))
    }));
    check_or_update_page("metrics.md", &parts);

    // A metric is not found above if its name is computed or is not directly before its help text.
    // So check that every literal that looks like a metric name is on the page.
    let page = std::fs::read_to_string(crate::repository().join("docs/reference/metrics.md"));
    let page = page.unwrap();
    for (path, code) in &files {
        for (_, name) in literals_with_context(code).iter().filter(|(_, text)| !text.contains(' '))
        {
            let has_unit = ["_total", "_seconds", "_bytes"].iter().any(|end| name.ends_with(end));
            let is_listed = name.starts_with('_') || page.contains(&format!("`{name}`"));
            assert!(!has_unit || is_listed, "{path}: write {name} in full, before its help text");
        }
    }
}

/// Finds the name, type and help text of each metric.
fn metric_declarations(code: &str) -> Vec<[String; 3]> {
    let is_name = |text: &str| {
        text.contains('_')
            && text.chars().all(|character| character.is_ascii_lowercase() || character == '_')
    };
    let literals = literals_with_context(code);
    let mut found = Vec::new();
    for ((call, name), (between, help)) in literals.iter().zip(literals.iter().skip(1)) {
        if !(is_name(name) && between == "," && (help.contains(' ') || help.ends_with('.'))) {
            continue;
        }
        let call = call.rsplit([';', ',', '=']).next().unwrap().to_lowercase();
        let kind = if call.contains("histogram") || name.ends_with("_duration_seconds") {
            "histogram"
        } else if call.contains("counter") || name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        found.push([name.clone(), kind.to_owned(), help.clone()]);
    }
    found
}

/// Returns a pair for each string literal: the code before the literal (without spaces), and the
/// literal's text. The use of a constant or variable that was set to a literal counts as that
/// literal.
fn literals_with_context(code: &str) -> Vec<(String, String)> {
    let code = code.replace(r"\\", "").replace("'\"'", "").replace("\\\"", "'");
    let pieces = Vec::from_iter(code.split('"'));
    let mut found = Vec::new();
    let mut named = BTreeMap::<&str, &str>::new();
    for pair in pieces.chunks(2) {
        let mut before = String::new();
        for piece in pair[0].split_inclusive(['(', ',', ')']) {
            match named.get(piece.trim().trim_end_matches([',', ')'])) {
                Some(text) => {
                    found.push((before, (*text).to_owned()));
                    before = piece.chars().last().into_iter().collect();
                }
                None => before.extend(piece.split_whitespace()),
            }
        }
        let Some(text) = pair.get(1) else { break };
        if let [.., "let", name, "="] | [.., "const", name, "&str", "="] =
            Vec::from_iter(pair[0].split_whitespace())[..]
        {
            named.insert(name.trim_end_matches(':'), text);
        }
        found.push((before, (*text).to_owned()));
    }
    found
}
