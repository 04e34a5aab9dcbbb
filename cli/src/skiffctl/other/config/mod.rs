//! Implements `config`, which reads and changes the kubeconfig.
//!
//! The files are edited as plain YAML, so that fields that `skiffctl` does not know are kept.

mod property;

use std::fs::File;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skiff_api::kubeconfig::{self, CLUSTERS, CONTEXTS, List, USERS};
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::args::GlobalArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::kubeconfig::kubeconfig_paths;
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::output::{Format, align_columns, json_text, print_yaml, to_base64};
use crate::skiffctl::shared::write::remove_field;

/// The arguments of `skiffctl config`.
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the merged kubeconfig
    View {
        /// Show only the entries that the current context uses
        #[arg(long)]
        minify: bool,
        /// Embed the content of certificate and key files; implies --raw
        #[arg(long)]
        flatten: bool,
        /// Show certificates, keys and passwords instead of hiding them
        #[arg(long)]
        raw: bool,
        /// Output format: yaml, json, jsonpath=…
        #[arg(short, long, default_value = "yaml")]
        output: String,
    },
    /// List contexts
    GetContexts {
        /// Show only the context with this name
        name: Option<String>,
        /// Output format; `name` prints only the contexts' names
        #[arg(short, long, value_parser = ["name"])]
        output: Option<String>,
        /// Leave out the table's header
        #[arg(long)]
        no_headers: bool,
    },
    /// List clusters
    GetClusters,
    /// List users
    GetUsers,
    /// Show the current context
    CurrentContext,
    /// Choose the context for later commands
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context to use
        name: String,
    },
    /// Create or change a context; takes --cluster, --user and --namespace
    SetContext {
        /// Name of the context to create or change
        name: Option<String>,
        /// Change the current context instead of a named one
        #[arg(long, conflicts_with = "name")]
        current: bool,
    },
    /// Create or change a cluster; takes --server, --certificate-authority and others
    SetCluster {
        /// Name of the cluster to create or change
        name: String,
        /// Store the certificate's content in the kubeconfig, instead of its path
        #[arg(long)]
        embed_certs: bool,
    },
    /// Create or change a user; takes --token, --client-certificate and --client-key
    SetCredentials {
        /// Name of the user to create or change
        name: String,
        /// Store the content of the certificate and the key in the kubeconfig, instead of their
        /// paths
        #[arg(long)]
        embed_certs: bool,
    },
    /// Set one field, such as clusters.lab.server
    Set {
        /// The field to set: current-context, or LIST.NAME.FIELD
        property: String,
        /// The field's new value
        value: String,
    },
    /// Remove a field or an entry, such as users.jane
    Unset {
        /// The field or entry to remove: current-context, LIST.NAME or LIST.NAME.FIELD
        property: String,
    },
    /// Rename a context
    RenameContext {
        /// The context's current name
        from: String,
        /// The context's new name
        to: String,
    },
    /// Remove a context
    DeleteContext {
        /// Name of the context to remove
        name: String,
    },
    /// Remove a cluster
    DeleteCluster {
        /// Name of the cluster to remove
        name: String,
    },
    /// Remove a user
    DeleteUser {
        /// Name of the user to remove
        name: String,
    },
}

/// The files that together form the kubeconfig, each with its path and its parsed content.
struct KubeconfigFiles(Vec<(PathBuf, Value)>);

impl KubeconfigFiles {
    fn read(session: &Session) -> anyhow::Result<Self> {
        let read = |path: PathBuf| {
            let mut file = kubeconfig::empty();
            if path.exists() {
                let text = manifest::read(&path).and_then(|text| manifest::parse_documents(&text));
                let text = text.with_context(|| format!("cannot read {}", path.display()))?;
                if let Some(document) = text.into_iter().next() {
                    file = document;
                }
            }
            Ok((path, file))
        };
        let paths = kubeconfig_paths(&session.global);
        Ok(Self(paths.into_iter().map(read).collect::<anyhow::Result<_>>()?))
    }

    /// Returns the entries of a list, such as the contexts, from all files, sorted by name. If
    /// several files have an entry with the same name, the first file wins.
    fn merged_entries(&self, list: List) -> Vec<&Value> {
        let mut entries: Vec<&Value> = Vec::new();
        for (_, file) in &self.0 {
            for entry in list.entries(file) {
                if !entries.iter().any(|known| known["name"] == entry["name"]) {
                    entries.push(entry);
                }
            }
        }
        entries.sort_by_key(|entry| entry["name"].as_str());
        entries
    }

    fn find_entry(&self, list: List, name: &str) -> Option<&Value> {
        self.merged_entries(list).into_iter().find(|entry| entry["name"] == name)
    }

    fn current_context(&self) -> Option<String> {
        let currents = self.0.iter().filter_map(|(_, file)| file["current-context"].as_str());
        currents.into_iter().find(|name| !name.is_empty()).map(str::to_owned)
    }

    /// Returns the index of the file that receives new entries. This is the first file that exists,
    /// or the last file if none exists.
    fn default_file_index(&self) -> usize {
        self.0.iter().position(|(path, _)| path.exists()).unwrap_or(self.0.len().saturating_sub(1))
    }

    /// Returns the kubeconfig file that defines the cluster, user or context called `name`. `list`
    /// says which of these three to look for. If no file defines it, returns the file to which new
    /// definitions are added.
    fn file_for_entry(&mut self, list: List, name: &str) -> anyhow::Result<&mut (PathBuf, Value)> {
        let has_entry = |file: &Value| list.get(file, name).is_some();
        let index = self
            .0
            .iter()
            .position(|(_, file)| has_entry(file))
            .unwrap_or(self.default_file_index());
        self.0.get_mut(index).context("there is no kubeconfig; specify one with --kubeconfig")
    }

    /// Sets fields of an entry and saves the file. Creates the entry if it is missing, and returns
    /// whether it existed before.
    ///
    /// A field whose new value is null, empty or false is removed. A field whose new value is
    /// `None` is not changed.
    fn set_entry_fields(
        &mut self,
        list: List,
        name: &str,
        fields: &[(&str, Option<Value>)],
    ) -> anyhow::Result<bool> {
        if name.is_empty() {
            bail!("the name of a {} may not be empty", list.kind);
        }
        let (path, file) = self.file_for_entry(list, name)?;
        if !file[list.name].is_array() {
            file.put(&[list.name], json!([]));
        }
        let exists = list.get(file, name).is_some();
        for entry in list.ensure(file, name).context("the kubeconfig is damaged")? {
            for (field, value) in fields {
                match value {
                    Some(value) if value.is_null() || *value == "" || *value == false => {
                        remove_field(entry.place(&[list.kind]), field);
                    }
                    Some(value) => entry.put(&[list.kind, *field], value.clone()),
                    None => {}
                }
            }
        }
        save_kubeconfig_file(path, file)?;
        Ok(exists)
    }

    /// Removes an entry and saves the file that contained it. Returns the path of that file.
    fn remove_entry(&mut self, list: List, name: &str) -> anyhow::Result<PathBuf> {
        if self.find_entry(list, name).is_none() {
            bail!(
                "cannot delete {} {name}, not in {}",
                list.kind,
                self.0.first().map(|(path, _)| path.display().to_string()).unwrap_or_default()
            );
        }
        let (path, file) = self.file_for_entry(list, name)?;
        list.retain(file, |other| other != name);
        save_kubeconfig_file(path, file)?;
        Ok(path.clone())
    }

    /// Sets `current-context` in the first kubeconfig file that exists, or in the last file if none
    /// exists. If `KUBECONFIG` lists more files, they are not changed, because other shells may use
    /// them too.
    fn set_current_context(&mut self, name: &str) -> anyhow::Result<()> {
        let index = self.default_file_index();
        let (path, file) = self.0.get_mut(index).context("there is no kubeconfig")?;
        file.put(&["current-context"], name);
        save_kubeconfig_file(path, file)
    }
}

/// Locks a file, so that other `skiffctl` commands cannot change it until the result is dropped.
/// Returns `None` if the file does not exist or cannot be locked.
fn lock_kubeconfig_file(path: &Path) -> Option<File> {
    loop {
        let file = path.is_file().then(|| File::open(path))?.ok()?;
        file.lock().ok()?;
        // The previous holder of the lock may have replaced the file while this process waited. If
        // so, lock the new file instead.
        if file.metadata().ok()?.ino() == path.metadata().ok()?.ino() {
            return Some(file);
        }
    }
}

/// Writes a kubeconfig file, with permissions that let only its owner read it.
fn save_kubeconfig_file(path: &Path, file: &Value) -> anyhow::Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    // If the path is a symbolic link, write to the link's target, so that the link is kept.
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let text = skiff_text::yaml::write(file)?;
    let old = target.metadata();
    // Replace only regular files. Otherwise root could replace a device such as `/dev/null`.
    if old.as_ref().is_ok_and(|old| !old.is_file()) {
        bail!(
            "the kubeconfig {} is not a regular file; specify another one with --kubeconfig",
            path.display()
        );
    }
    let written =
        skiff_util::files::replace(&target, text.as_bytes(), skiff_util::files::Access::Private);
    written.with_context(|| format!("cannot write {}", path.display()))?;
    if let Ok(old) = old {
        // Keep the previous owner, so that the file still belongs to the user after `sudo`. The
        // error is ignored, because only root may change the owner.
        let _ = lchown(&target, Some(old.uid()), Some(old.gid()));
    }
    Ok(())
}

pub(crate) async fn run(session: &Session, args: ConfigArgs) -> anyhow::Result<()> {
    let global = &session.global;
    let _lock = match args.action {
        // `view` takes no lock, because a pager that reads its output could keep the file locked
        // for a long time.
        Action::View { .. } => None,
        _ => kubeconfig_paths(global).iter().find_map(|path| lock_kubeconfig_file(path)),
    };
    let mut files = KubeconfigFiles::read(session)?;
    let text = |value: &Option<String>| value.clone().map(Value::from);
    match args.action {
        Action::View { minify, flatten, raw, output } => {
            print_merged_kubeconfig(session, &mut files, minify, flatten, raw || flatten, &output)?;
        }
        Action::GetContexts { name, output, no_headers } => {
            print_contexts(&files, name, output.is_some(), no_headers)?;
        }
        Action::GetClusters => print_entry_names(&files.merged_entries(CLUSTERS)),
        Action::GetUsers => print_entry_names(&files.merged_entries(USERS)),
        Action::CurrentContext => {
            println!("{}", files.current_context().context("current-context is not set")?);
        }
        Action::UseContext { name } => {
            if files.find_entry(CONTEXTS, &name).is_none() {
                bail!(
                    "no context exists with the name: {name:?}; `skiffctl config get-contexts` \
                     lists them"
                );
            }
            files.set_current_context(&name)?;
            println!("Switched to context {name:?}.");
        }
        Action::SetContext { name, current } => {
            let name = if current { files.current_context() } else { name };
            let name = name.context("you must specify a non-empty context name or --current")?;
            let fields = [
                ("cluster", text(&global.cluster)),
                ("user", text(&global.user)),
                ("namespace", text(&global.namespace)),
            ];
            let existed = files.set_entry_fields(CONTEXTS, &name, &fields)?;
            println!("Context {name:?} {}.", if existed { "modified" } else { "created" });
        }
        Action::SetCluster { name, embed_certs } => {
            files.set_entry_fields(
                CLUSTERS,
                &name,
                &changed_cluster_fields(global, embed_certs)?,
            )?;
            println!("Cluster {name:?} set.");
        }
        Action::SetCredentials { name, embed_certs } => {
            if embed_certs && global.client_certificate.is_none() && global.client_key.is_none() {
                bail!("--embed-certs needs --client-certificate or --client-key");
            }
            let client_certificate =
                certificate_or_key_field_values(&global.client_certificate, embed_certs)?;
            let key = certificate_or_key_field_values(&global.client_key, embed_certs)?;
            // If a token is given, remove the username and the password, because they would take
            // precedence over the token.
            let basic =
                global.token.as_ref().filter(|token| !token.is_empty()).map(|_| Value::Null);
            let fields = [
                ("token", text(&global.token)),
                ("username", basic.clone()),
                ("password", basic),
                ("client-certificate", client_certificate.0),
                ("client-certificate-data", client_certificate.1),
                ("client-key", key.0),
                ("client-key-data", key.1),
            ];
            files.set_entry_fields(USERS, &name, &fields)?;
            println!("User {name:?} set.");
        }
        Action::Set { property, value } => {
            property::set_or_unset_property(&mut files, &property, Some(&value))?
        }
        Action::Unset { property } => property::set_or_unset_property(&mut files, &property, None)?,
        Action::RenameContext { from, to } => rename_context(&mut files, &from, &to)?,
        Action::DeleteContext { name } => {
            if files.current_context().as_deref() == Some(&name) {
                eprintln!(
                    "warning: this removed your active context, use \"skiffctl config \
                     use-context\" to select a different one"
                );
            }
            let path = files.remove_entry(CONTEXTS, &name)?;
            println!("deleted context {name} from {}", path.display());
        }
        Action::DeleteCluster { name } => {
            let path = files.remove_entry(CLUSTERS, &name)?;
            println!("deleted cluster {name} from {}", path.display());
        }
        Action::DeleteUser { name } => {
            let path = files.remove_entry(USERS, &name)?;
            println!("deleted user {name} from {}", path.display());
        }
    }
    Ok(())
}

/// Returns the fields that `set-cluster` changes. A certificate authority and
/// `insecure-skip-tls-verify` exclude each other, so setting one removes the other.
fn changed_cluster_fields(
    global: &GlobalArgs,
    embeds: bool,
) -> anyhow::Result<[(&'static str, Option<Value>); 5]> {
    let authority = &global.certificate_authority;
    let ((path, data), insecure) = match (authority, global.insecure_skip_tls_verify) {
        (Some(_), Some(true)) => {
            bail!("--certificate-authority cannot be combined with --insecure-skip-tls-verify")
        }
        (Some(_), _) => (certificate_or_key_field_values(authority, embeds)?, Some(false)),
        (None, _) if embeds => bail!("--embed-certs needs --certificate-authority"),
        (None, Some(true)) => ((Some(Value::Null), Some(Value::Null)), Some(true)),
        (None, insecure) => ((None, None), insecure),
    };
    // If the server changes and no new `tls-server-name` is given, remove the old name, because it
    // belongs to the old server's certificate.
    let tls_name = global.tls_server_name.as_deref().or(global.server.as_ref().map(|_| ""));
    Ok([
        ("server", global.server.as_deref().map(Value::from)),
        ("certificate-authority", path),
        ("certificate-authority-data", data),
        ("insecure-skip-tls-verify", insecure.map(Value::from)),
        ("tls-server-name", tls_name.map(Value::from)),
    ])
}

fn rename_context(files: &mut KubeconfigFiles, from: &str, to: &str) -> anyhow::Result<()> {
    if files.find_entry(CONTEXTS, from).is_none() {
        bail!("cannot rename the context {from:?}, it's not in the kubeconfig");
    }
    if files.find_entry(CONTEXTS, to).is_some() {
        bail!("cannot rename the context {from:?}, the context {to:?} already exists");
    }
    let is_current = files.current_context().as_deref() == Some(from);
    let (path, file) = files.file_for_entry(CONTEXTS, from)?;
    for entry in file.place(&[CONTEXTS.name]).as_array_mut().into_iter().flatten() {
        if entry["name"] == from {
            entry.put(&["name"], to);
        }
    }
    save_kubeconfig_file(path, file)?;
    if is_current {
        files.set_current_context(to)?;
    }
    println!("Context {from:?} renamed to {to:?}.");
    Ok(())
}

/// Returns the new values of a certificate's or key's two fields: its path and its embedded data.
/// One field is set, and the other is null so that it is removed. Without a `path`, neither field
/// changes.
fn certificate_or_key_field_values(
    path: &Option<PathBuf>,
    embeds: bool,
) -> anyhow::Result<(Option<Value>, Option<Value>)> {
    let Some(path) = path else { return Ok((None, None)) };
    if embeds {
        let bytes =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        return Ok((Some(Value::Null), Some(to_base64(&bytes).into())));
    }
    let path = std::path::absolute(path)?;
    Ok((Some(path.display().to_string().into()), Some(Value::Null)))
}

fn print_entry_names(entries: &[&Value]) {
    println!("NAME");
    entries.iter().for_each(|entry| println!("{}", text(&entry["name"])));
}

fn print_contexts(
    files: &KubeconfigFiles,
    wanted: Option<String>,
    only_names: bool,
    no_headers: bool,
) -> anyhow::Result<()> {
    let current = files.current_context();
    let mut entries = files.merged_entries(CONTEXTS);
    if let Some(wanted) = &wanted {
        entries.retain(|entry| entry["name"] == **wanted);
        if entries.is_empty() {
            bail!("context {wanted} not found");
        }
    }
    let mut rows = Vec::new();
    if !no_headers && !only_names {
        rows.push(
            ["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(str::to_owned).to_vec(),
        );
    }
    for entry in entries {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let name = text(&entry["name"]);
        if only_names {
            rows.push(vec![name]);
            continue;
        }
        let current_marker = if current.as_ref() == Some(&name) { "*" } else { "" };
        let context = &entry["context"];
        let fields = ["cluster", "user", "namespace"].map(|field| text(&context[field]));
        rows.push([current_marker.to_owned(), name].into_iter().chain(fields).collect());
    }
    print!("{}", align_columns(&rows));
    Ok(())
}

fn print_merged_kubeconfig(
    session: &Session,
    files: &mut KubeconfigFiles,
    minify: bool,
    flatten: bool,
    raw: bool,
    output: &str,
) -> anyhow::Result<()> {
    let current =
        session.global.context.clone().filter(|name| !name.is_empty()).or(files.current_context());
    let mut merged = json!({"apiVersion": "v1", "kind": "Config", "preferences": {}, "current-context": current.clone().unwrap_or_default()});
    for list in [CONTEXTS, CLUSTERS, USERS] {
        merged
            .put(&[list.name], files.merged_entries(list).into_iter().cloned().collect::<Vec<_>>());
    }
    let extensions = files.merged_entries(List { name: "extensions", kind: "extension" });
    if !extensions.is_empty() {
        merged.put(&["extensions"], json!(extensions));
    }
    if minify {
        let current = current.context("current-context must exist in order to minify")?;
        let context = files.find_entry(CONTEXTS, &current).context("cannot locate context")?;
        let context = context["context"].clone();
        let used_entries = [
            (CONTEXTS, Value::from(current)),
            (CLUSTERS, context["cluster"].clone()),
            (USERS, context["user"].clone()),
        ];
        for (list, name) in used_entries {
            list.retain(&mut merged, |other| *other == name);
            let name = name.as_str().unwrap_or_default();
            let kind = list.kind;
            if list.entries(&merged).is_empty() && !name.is_empty() {
                bail!("cannot locate {kind} {name}; `skiffctl config get-{kind}s` lists them");
            }
        }
    }
    let secret_fields = [
        "client-certificate-data",
        "client-key-data",
        "certificate-authority-data",
        "token",
        "password",
    ];
    for list in [CLUSTERS, USERS] {
        for entry in merged.place(&[list.name]).as_array_mut().into_iter().flatten() {
            let (file, _) = files.file_for_entry(list, text(&entry["name"]))?;
            let Some(content) = entry.place(&[list.kind]).as_object_mut() else { continue };
            if flatten {
                embed_certificate_files(content, file)?;
            }
            for field in secret_fields.iter().filter(|_| !raw) {
                if let Some(value) = content.get_mut(*field) {
                    let is_data = field.ends_with("-data");
                    *value = if is_data { "DATA+OMITTED" } else { "REDACTED" }.into();
                }
            }
        }
    }
    match output {
        "yaml" => print_yaml(&merged)?,
        "json" => print!("{}", json_text(merged)?),
        other => match Format::parse(other)? {
            Format::JsonPath(template) => skiff_util::console::write_raw(template.render(&merged)),
            Format::Go(template) => skiff_util::console::write_raw(template.render(&merged)?),
            _ => bail!("--output {other:?} must be one of: yaml, json, jsonpath=…, go-template=…"),
        },
    }
    Ok(())
}

/// Replaces the paths of certificate and key files by the content of these files. Relative paths
/// start at the directory of `kubeconfig`.
fn embed_certificate_files(
    content: &mut serde_json::Map<String, Value>,
    kubeconfig: &Path,
) -> anyhow::Result<()> {
    for field in ["certificate-authority", "client-certificate", "client-key"] {
        if let Some(path) = content.remove(field) {
            let path = kubeconfig.with_file_name(path.as_str().unwrap_or_default());
            let bytes =
                std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            content.insert(format!("{field}-data"), to_base64(&bytes).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_special_file_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        assert!(save_kubeconfig_file(&path, &json!({})).is_err());
        assert!(!path.is_file());
    }
}
