//! `apply`: creates missing objects and updates those that differ from the
//! files.
//!
//! It uses a three-way merge: an annotation has the last applied manifest. So a
//! field removed from the file is removed from the object, while fields set by
//! others stay. With `--server-side` the server merges.

mod last_applied;
mod prune;
mod server_side;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::args::{DryRun, FileArgs, ValidateArgs, WriteArgs};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::{Kind, encode};
use crate::skiffctl::shared::errors::{During, is_conflict, is_not_found, status};
use crate::skiffctl::shared::origin::Origin;
use crate::skiffctl::shared::overwrite::conflict;
use crate::skiffctl::shared::select::Selector;
use crate::skiffctl::shared::target::{self, Found};
use crate::skiffctl::shared::write::{self, ATTEMPTS, Report};
use crate::skiffctl::shared::{manifest, recreate};

/// Annotation with the last applied manifest, the same as `kubectl`'s.
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Field manager of client-side apply.
const CLIENT_SIDE: &str = "skiffctl-client-side-apply";

/// `apply`.
#[derive(Debug, Default, Args)]
pub(crate) struct ApplyArgs {
    #[command(subcommand)]
    action: Option<last_applied::Action>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    validate: ValidateArgs,
    /// Let the server merge and record the owners of fields
    #[arg(long)]
    server_side: bool,
    /// Take over fields of other managers instead of failing
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    /// Delete and create an object that cannot be changed
    #[arg(long)]
    force: bool,
    /// Delete applied objects of common types that the files lack; needs -l or --all
    #[arg(long)]
    prune: bool,
    /// With --prune: these types instead of the common ones, as GROUP/VERSION/KIND
    #[arg(long, visible_alias = "prune-whitelist", requires = "prune")]
    prune_allowlist: Vec<String>,
    /// Only objects with these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// With --prune: all applied objects of the namespaces, and all applied Namespaces and PersistentVolumes
    #[arg(long)]
    all: bool,
    /// Replace changes of others to fields of the files; false refuses the object
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    overwrite: bool,
    /// Whether the annotation with the last applied manifest stays as it is, as in kubectl's diff.
    #[arg(skip)]
    keeps_annotation: bool,
}

impl ApplyArgs {
    /// An apply without flags.
    pub(crate) fn plain() -> Self {
        Self { overwrite: true, ..Self::default() }
    }

    /// A server-side apply that takes over the fields of other managers.
    pub(crate) fn forced_on_server(manager: &str) -> Self {
        let write = WriteArgs { field_manager: Some(manager.into()), ..WriteArgs::default() };
        Self { write, server_side: true, force_conflicts: true, ..Self::plain() }
    }

    /// Flags of an apply that only shows its result.
    pub(crate) fn for_diff(
        server_side: bool,
        force_conflicts: bool,
        manager: Option<String>,
    ) -> Self {
        let write =
            WriteArgs { dry_run: DryRun::Server, field_manager: manager, ..WriteArgs::default() };
        Self { write, server_side, force_conflicts, keeps_annotation: true, ..Self::plain() }
    }

    /// Refuses flags that contradict each other, and warns of those that only `kubectl` refuses.
    fn check(&self) -> anyhow::Result<()> {
        let dry_run = self.write.dry_run;
        let recreates = self.force && !self.server_side;
        let pairs = [
            (self.server_side && dry_run == DryRun::Client, "--server-side and --dry-run=client"),
            (recreates && dry_run == DryRun::Server, "--force and --dry-run=server"),
            (self.force_conflicts && !self.overwrite, "--force-conflicts and --overwrite=false"),
        ];
        if let Some((_, flags)) = pairs.iter().find(|(both, _)| *both) {
            bail!("{flags} cannot go together; leave one out");
        }
        if self.prune && !self.selector.is_given() && !self.all {
            bail!(
                "all resources selected for prune without explicitly passing --all. To prune all resources, pass the --all flag. If you did not mean to prune all resources, specify a label selector"
            );
        }
        let tolerated = [
            (self.force && self.server_side, "--force with --server-side; --force has no effect"),
            (self.force && self.prune, "--force with --prune; it needs a command for each"),
            (
                self.prune && self.server_side,
                "--prune with --server-side; only objects of client-side applies are pruned",
            ),
            (self.all && self.selector.is_given(), "--all with --selector; --all has no effect"),
        ];
        for (_, flags) in tolerated.iter().filter(|(both, _)| *both) {
            warn(&format!("Kubernetes' kubectl refuses {flags}"));
        }
        Ok(())
    }
}

pub(crate) async fn run(session: &Session, args: ApplyArgs) -> anyhow::Result<()> {
    if let Some(action) = &args.action {
        return last_applied::run(session, action).await;
    }
    args.check()?;
    let report = Report::new(&args.write)?;
    // Load and check all objects before the first change.
    let Loaded { planned, unknown } = load(session, &args).await?;
    let prunable = if args.prune { prune::kinds(session, &args).await? } else { Vec::new() };

    // Apply each of them. One may be the operator that defines an unknown kind for the next run.
    for error in &unknown {
        eprintln!("{}", crate::skiffctl::shared::errors::explain(error));
    }
    let mut failed = unknown.len();
    let mut applied = Vec::new();
    for (source, origin, Found { kind, namespace, object }) in planned {
        let name = text(&object["metadata"]["name"]).to_owned();
        match apply(session, &args, &kind, &namespace, object).await {
            Ok((done, live)) => {
                if live["metadata"]["deletionTimestamp"].is_string() {
                    warn(&format!(
                        "{} is being deleted; apply it again when it is gone",
                        kind.named(&name)
                    ));
                }
                if !report.prints_objects() {
                    report.show(&kind, live.clone(), done)?;
                }
                applied.push(Found { kind, namespace, object: live });
            }
            // A refused object must not prevent the others.
            Err(error) => {
                failed += 1;
                let error = origin.explain(error);
                let during =
                    During(format!("error when applying {source:?}, {}", kind.named(&name)));
                eprintln!("{}", crate::skiffctl::shared::errors::explain(&error.context(during)));
            }
        }
    }
    report.show_list(&applied)?;
    if failed > 0 {
        bail!("{failed} of the objects could not be applied");
    }

    // Prune what the files no longer have.
    prune::run(session, &args, &prunable, &applied, &report).await
}

/// The selected objects of the files.
struct Loaded {
    /// Objects in the order to apply them, each with the name of its file and its place there.
    planned: Vec<(String, Origin, Found)>,
    /// An error for each object whose kind neither the server nor the files define.
    unknown: Vec<anyhow::Error>,
}

async fn load(session: &Session, args: &ApplyArgs) -> anyhow::Result<Loaded> {
    let files = FileArgs { strict: args.prune, ..args.files.clone() };
    let manifests = manifest::load(session, &files).await.map_err(|error| {
        if error.is::<manifest::NoObjects>() {
            error.context("no objects passed to apply")
        } else {
            error
        }
    })?;
    let selector = args.selector.labels()?;
    session.kinds().await?;
    // An object goes last if its definition may still follow.
    let mut first = Vec::new();
    let mut last = Vec::new();
    for manifest in manifests {
        if manifest.matches(&selector)? {
            match session.kind_of(&manifest.object, false).await {
                Ok(_) => first.push(manifest),
                Err(_) => last.push(manifest),
            }
        }
    }
    let mut planned = Vec::new();
    let mut unknown = Vec::new();
    for manifest in first.into_iter().chain(last) {
        let kind = manifest.kind(session, false).await;
        let manifest::Manifest { source, object, origin } = manifest;
        let during = || During(format!("error when applying {source:?}"));
        let kind = match kind {
            Ok(kind) => kind,
            Err(error) => {
                unknown.push(error.context(during()));
                continue;
            }
        };
        if object["metadata"]["name"].as_str().is_none_or(str::is_empty) {
            let generated = object["metadata"]["generateName"].is_string();
            let hint = if generated { "; use `create` for generateName" } else { "" };
            let error = anyhow!("{source}: a {} has no metadata.name{hint}", kind.kind);
            return Err(origin.explain(error));
        }
        let namespace = target::namespace_of(session, &kind, &object);
        let namespace = namespace.map_err(|error| origin.explain(error)).with_context(during)?;
        planned.push((source, origin, Found { kind, namespace, object }));
    }
    if planned.is_empty() && unknown.is_empty() {
        bail!("no objects passed to apply; the files have none, or none that match -l");
    }
    Ok(Loaded { planned, unknown })
}

/// Applies one object. Returns the action and the resulting object.
pub(crate) async fn apply(
    session: &Session,
    args: &ApplyArgs,
    kind: &Kind,
    namespace: &str,
    mut wanted: Value,
) -> anyhow::Result<(&'static str, Value)> {
    let name = text(&wanted["metadata"]["name"]).to_owned();
    if kind.namespaced && wanted["metadata"]["namespace"].as_str().is_none_or(str::is_empty) {
        wanted.put(&["metadata", "namespace"], namespace);
    }
    let path = kind.object_path(namespace, &name);
    if args.server_side {
        let applied = server_side::apply(session, args, kind, &path, &wanted).await?;
        return Ok(("serverside-applied", applied));
    }
    annotate(&mut wanted)?;
    let query = options(args, args.write.field_manager.as_deref().unwrap_or(CLIENT_SIDE));
    let is_local = args.write.dry_run == DryRun::Client;
    for attempt in 1.. {
        // Read the live object, or create it.
        let live = match session.get(&path).await {
            Err(error) if is_not_found(&error) => {
                write::forget_version(&mut wanted);
                drop_nulls(&mut wanted);
                if args.keeps_annotation {
                    drop_annotation(&mut wanted);
                }
                if !is_local {
                    let path = kind.path(Some(namespace)) + &query;
                    wanted = session.call(Method::POST, &path, Some(&wanted)).await?;
                }
                return Ok(("created", wanted));
            }
            live => live?,
        };
        // Merge three ways: the last manifest, this one, and the live object.
        let original = last_applied(args, kind, &live)?;
        let (mut patch, content_type) = write::merge(kind, &original, &wanted, &live);
        if args.keeps_annotation {
            drop_annotation(&mut patch);
        }
        if patch == json!({}) {
            return Ok(("unchanged", live));
        }
        if !args.overwrite {
            let (of_others, _) = write::difference(kind, &original, &live);
            if let Some(field) = conflict(&patch, &of_others) {
                bail!("{field} has another value in the cluster, and --overwrite is false");
            }
        }
        if is_local {
            wanted.put(&["metadata", "uid"], live["metadata"]["uid"].clone());
            return Ok(("configured", wanted));
        }
        // Patch. After a conflict read again; with `--force` replace what cannot be patched.
        let target = format!("{path}{query}");
        let is_stale = patch["metadata"]["resourceVersion"].is_string();
        match session.patch(&target, content_type, &patch).await {
            Ok(same) if same == live => return Ok(("unchanged", same)),
            // `kubectl` would delete the object for an old export, and its data with it.
            Err(error) if args.force && is_stale && is_conflict(&error) => {
                write::forget_version(&mut patch);
                return Ok(("configured", session.patch(&target, content_type, &patch).await?));
            }
            Err(error) if attempt < ATTEMPTS && is_conflict(&error) => {}
            Err(error) if args.force && status(&error).is_some_and(|it| it.code == 422) => {
                let old = Found { kind: kind.clone(), namespace: namespace.into(), object: live };
                return Ok(("configured", recreate::one(session, old, wanted, &query).await?));
            }
            changed => return Ok(("configured", changed?)),
        }
    }
    bail!("others keep changing {}; try again", kind.named(&name))
}

/// Removes the last applied manifest from an object or a patch, and the mappings that it empties.
fn drop_annotation(value: &mut Value) {
    for (parent, key) in
        [("/metadata/annotations", LAST_APPLIED), ("/metadata", "annotations"), ("", "metadata")]
    {
        if let Some(fields) = value.pointer_mut(parent).and_then(Value::as_object_mut)
            && (key == LAST_APPLIED || fields.get(key) == Some(&json!({})))
        {
            fields.remove(key);
        }
    }
}

/// Removes fields that are null, as the patch of a later apply would.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// The manifest of the last apply; an empty one, with a warning, if there was none.
fn last_applied(args: &ApplyArgs, kind: &Kind, live: &Value) -> anyhow::Result<Value> {
    let text = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    if text.is_none() && args.write.dry_run == DryRun::None {
        let plural = &kind.plural;
        let name = skiff_api::meta::name(live);
        warn(&format!(
            "resource {plural}/{name} is missing the {LAST_APPLIED} annotation which is required by skiffctl apply. skiffctl apply should only be used on resources created declaratively by either skiffctl create --save-config or skiffctl apply. The missing annotation will be patched automatically."
        ));
    }
    serde_json::from_str(text.filter(|text| !text.is_empty()).unwrap_or("{}"))
        .context("the annotation with the last applied manifest is damaged")
}

/// Query with the options of a write.
fn options(args: &ApplyArgs, manager: &str) -> String {
    let validation = args.validate.level();
    format!("?fieldManager={}&fieldValidation={validation}", encode(manager))
}

/// Whether a manifest has the annotation of an apply, which a write has to renew.
pub(crate) fn is_annotated(object: &Value) -> bool {
    object["metadata"]["annotations"][LAST_APPLIED].as_str().is_some_and(|text| !text.is_empty())
}

/// Adds the manifest as an annotation, exactly as `kubectl` does, so that
/// applying with the other program changes nothing.
pub(crate) fn annotate(wanted: &mut Value) -> anyhow::Result<()> {
    let metadata =
        wanted.place(&["metadata"]).as_object_mut().context("metadata is not a mapping")?;
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    let annotations =
        annotations.as_object_mut().context("metadata.annotations is not a mapping")?;
    annotations.remove(LAST_APPLIED);
    let text = go_json(wanted)? + "\n";
    wanted.put(&["metadata", "annotations", LAST_APPLIED], text);
    Ok(())
}

/// Encodes JSON like Go: sorted keys, and HTML characters escaped.
pub(crate) fn go_json(value: &Value) -> anyhow::Result<String> {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    let text = serde_json::to_string(&sorted)?;
    // These characters occur only in strings.
    Ok(text
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_is_written_as_kubectl_writes_it() {
        let mut object = json!({"kind": "A", "apiVersion": "v1", "spec": {"b": "x && y < z", "a": [1]}, "metadata": {"name": "n"}});
        annotate(&mut object).unwrap();
        let expected = concat!(
            r#"{"apiVersion":"v1","kind":"A","metadata":{"annotations":{},"name":"n"},"#,
            r#""spec":{"a":[1],"b":"x \u0026\u0026 y \u003c z"}}"#,
            "\n"
        );
        assert_eq!(object["metadata"]["annotations"][LAST_APPLIED], expected);
        // Applying an object with the annotation does not nest it.
        annotate(&mut object).unwrap();
        assert_eq!(object["metadata"]["annotations"][LAST_APPLIED], expected);
    }
}
