//! The HTML, CSS and JavaScript files of the dashboard, which are compiled into the binary.

/// The dashboard's `Content-Security-Policy` header. The page may load only its own files and call
/// only its own server. It may not create HTML from strings.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../dashboard/", $name)))),*] };
}

/// The name and the content of each file of the dashboard.
pub static FILES: &[(&str, &str)] = files! {
    // The frame of the page.
    "index.html" "icon.svg" "style.css" "main.js" "region.js" "menus.js" "views.js" "filter.js"
    // Helpers for all parts.
    "dom.js" "ages.js" "tasks.js" "leaving.js"
    // The connection to the master.
    "api.js" "proxy.js" "link.js" "streams.js" "watch.js" "banner.js" "link.css"
    // The account's permissions.
    "rights.js" "refusal.js"
    // The overview and slow motion.
    "picture.js" "items.js" "groups.js" "cards.js" "paths.js" "spotlight.js" "slow.js" "slow.css"
    // The lists, the mesh and the masters.
    "list.js" "rows.js" "table.js" "mesh.js" "layers.js" "raft.js" "raft.css"
    // The panel of one object, and its buttons.
    "details.js" "tabs.js" "offers.js" "messages.js" "actions.js" "deletion.js" "drain.js"
    "panel.css"
    // The panel's tabs.
    "trace.js" "summary.js" "parts.js" "workload.js" "revisions.js" "containers.js" "usage.js"
    "logs.js" "podlogs.js" "workloadlogs.js"
    // The YAML tab and Apply YAML.
    "editor.js" "apply.js" "form.js" "code.js" "drafts.js" "conflicts.js" "direct.js" "editor.css"
    // The Shell tab.
    "shell.js" "terminal.js" "screen.js" "keys.js" "terminal.css"
};

/// One file of the dashboard's web page.
#[derive(Debug, Clone, Copy)]
pub struct File {
    /// The file's name in the directory `dashboard/`.
    pub name: &'static str,
    /// The file's content.
    pub text: &'static str,
}

/// Returns the dashboard's file for a URL path that begins with `/ui/`. The path `/ui/` itself
/// refers to `index.html`.
pub fn find(path: &str) -> Option<File> {
    let requested = path.strip_prefix("/ui/")?;
    let wanted = if requested.is_empty() { "index.html" } else { requested };
    let &(name, text) = FILES.iter().find(|(name, _)| *name == wanted)?;
    Some(File { name, text })
}

/// Returns the HTTP headers with which the dashboard's file `name` must be served.
pub fn headers(name: &str) -> [(&'static str, &'static str); 5] {
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js") => "text/javascript; charset=utf-8",
        _ => "application/octet-stream",
    };
    [
        ("content-type", media_type),
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-opener-policy", "same-origin"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_complete() {
        assert!(FILES.iter().map(|(_, text)| text.len()).sum::<usize>() <= 340_000);
        let on_disk = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/dashboard")).unwrap();
        assert_eq!(on_disk.count(), FILES.len());
        assert_eq!(find("/ui/").unwrap().name, "index.html");
        assert!(find("/ui/../Cargo.toml").is_none());
    }
}
