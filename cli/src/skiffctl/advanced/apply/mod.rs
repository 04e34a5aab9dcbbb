//! The `apply` command creates missing objects, and updates objects that differ from their
//! manifests.
//!
//! It uses a three-way merge of the last applied manifest, the new manifest and the live object. An
//! annotation on the object stores the last applied manifest. As a result, removing a field from
//! the file also removes it from the object. Fields that other clients have set are kept. With
//! `--server-side`, the server does the merge instead.

mod conflict;
mod last_applied;
mod prune;
mod server_side;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::args::{DryRun, FileArgs, ValidateArgs, WriteObjectArgs};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::errors::{FailedOperation, api_status_of, is_conflict, is_not_found};
use crate::skiffctl::shared::origin::ManifestLocation;
use crate::skiffctl::shared::select::Selector;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::write::{self, MAX_WRITE_ATTEMPTS, ResultPrinter};
use crate::skiffctl::shared::{manifest, recreate};

/// The annotation that stores the last applied manifest. `kubectl` uses the same annotation.
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The default field manager of a client-side apply.
const CLIENT_SIDE_MANAGER: &str = "skiffctl-client-side-apply";

/// The arguments of `skiffctl apply`.
#[derive(Debug, Default, Args)]
pub(crate) struct ApplyArgs {
    #[command(subcommand)]
    action: Option<last_applied::ApplySubcommand>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    #[command(flatten)]
    validate: ValidateArgs,
    /// Let the server merge the changes and record which manager owns each field
    #[arg(long)]
    server_side: bool,
    /// Take over fields that other field managers own, instead of failing
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    /// Delete and recreate an object if it cannot be updated
    #[arg(long)]
    force: bool,
    /// Delete previously applied objects that are not in the files; needs -l or --all
    ///
    /// Only objects of common types are deleted, unless you set --prune-allowlist.
    #[arg(long)]
    prune: bool,
    /// With --prune: prune these types instead of the common types, as GROUP/VERSION/KIND
    #[arg(long, visible_alias = "prune-whitelist", requires = "prune")]
    prune_allowlist: Vec<String>,
    /// Apply and prune only objects that have these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Let --prune delete applied objects whatever their labels are
    ///
    /// This includes all applied objects in the affected namespaces, and all applied Namespaces and
    /// PersistentVolumes.
    #[arg(long)]
    all: bool,
    /// Overwrite changes that others have made to the fields in the files
    ///
    /// With --overwrite=false, an object that has such changes is not applied, and the command
    /// fails.
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    overwrite: bool,
    /// Whether to leave the last-applied annotation unchanged, as `kubectl diff` does.
    #[arg(skip)]
    keeps_annotation: bool,
}

impl ApplyArgs {
    /// Returns the arguments of an `apply` command that has no flags.
    pub(crate) fn with_default_flags() -> Self {
        Self { overwrite: true, ..Self::default() }
    }

    /// Returns the arguments of a server-side apply that takes over fields from other field
    /// managers.
    pub(crate) fn forced_server_side(manager: &str) -> Self {
        let write =
            WriteObjectArgs { field_manager: Some(manager.into()), ..WriteObjectArgs::default() };
        Self { write, server_side: true, force_conflicts: true, ..Self::with_default_flags() }
    }

    /// Returns the arguments with which `diff` computes the result of an apply in a server-side dry
    /// run.
    pub(crate) fn for_diff(
        server_side: bool,
        force_conflicts: bool,
        manager: Option<String>,
    ) -> Self {
        let write = WriteObjectArgs {
            dry_run: DryRun::Server,
            field_manager: manager,
            ..WriteObjectArgs::default()
        };
        Self {
            write,
            server_side,
            force_conflicts,
            keeps_annotation: true,
            ..Self::with_default_flags()
        }
    }

    /// Rejects flags that contradict each other. Also warns about combinations of flags that Skiff
    /// accepts but `kubectl` rejects.
    fn check_flag_combinations(&self) -> anyhow::Result<()> {
        let dry_run = self.write.dry_run;
        let recreates = self.force && !self.server_side;
        let contradictions = [
            (self.server_side && dry_run == DryRun::Client, "--server-side and --dry-run=client"),
            (recreates && dry_run == DryRun::Server, "--force and --dry-run=server"),
            (self.force_conflicts && !self.overwrite, "--force-conflicts and --overwrite=false"),
        ];
        if let Some((_, flags)) = contradictions.iter().find(|(are_both_set, _)| *are_both_set) {
            bail!("{flags} cannot be combined; remove one of these flags");
        }
        if self.prune && !self.selector.has_selector_terms() && !self.all {
            bail!(
                "all resources selected for prune without explicitly passing --all. To prune all \
                 resources, pass the --all flag. If you did not mean to prune all resources, \
                 specify a label selector"
            );
        }
        let tolerated = [
            (self.force && self.server_side, "--force with --server-side; --force has no effect"),
            (
                self.force && self.prune,
                "--force with --prune; with kubectl, use a separate command for each flag",
            ),
            (
                self.prune && self.server_side,
                "--prune with --server-side; only objects that were applied client-side are \
                 pruned",
            ),
            (
                self.all && self.selector.has_selector_terms(),
                "--all with --selector; --all has no effect",
            ),
        ];
        for (_, flags) in tolerated.iter().filter(|(are_both_set, _)| *are_both_set) {
            warn(&format!("Kubernetes' kubectl refuses {flags}"));
        }
        Ok(())
    }
}

pub(crate) async fn run(session: &Session, args: ApplyArgs) -> anyhow::Result<()> {
    if let Some(action) = &args.action {
        return last_applied::run(session, action).await;
    }
    args.check_flag_combinations()?;
    let report = ResultPrinter::new(&args.write)?;
    // Load and check all objects before the first change.
    let LoadedObjects { planned, unknown_kind_errors } =
        load_selected_objects(session, &args).await?;
    let prunable =
        if args.prune { prune::find_kinds_to_prune(session, &args).await? } else { Vec::new() };

    // Report objects of unknown kinds, but still apply all other objects. The files may install an
    // operator that defines the unknown kinds, so that the next run succeeds.
    for error in &unknown_kind_errors {
        eprintln!("{}", crate::skiffctl::shared::errors::format_error(error));
    }
    let mut failed_count = unknown_kind_errors.len();
    let mut applied = Vec::new();
    for (source, origin, FoundObject { kind, namespace, object }) in planned {
        let name = text(&object["metadata"]["name"]).to_owned();
        match apply_object(session, &args, &kind, &namespace, object).await {
            Ok((outcome, live)) => {
                if live["metadata"]["deletionTimestamp"].is_string() {
                    warn(&format!(
                        "{} is being deleted; apply it again when it is gone",
                        kind.type_and_name(&name)
                    ));
                }
                if !report.prints_objects() {
                    report.print_result(&kind, live.clone(), outcome)?;
                }
                applied.push(FoundObject { kind, namespace, object: live });
            }
            // If one object fails, report the error and continue with the other objects.
            Err(error) => {
                failed_count += 1;
                let error = origin.add_manifest_hint_to_error(error);
                let during = FailedOperation(format!(
                    "error when applying {source:?}, {}",
                    kind.type_and_name(&name)
                ));
                eprintln!(
                    "{}",
                    crate::skiffctl::shared::errors::format_error(&error.context(during))
                );
            }
        }
    }
    report.print_list(&applied)?;
    if failed_count > 0 {
        bail!("{failed_count} of the objects could not be applied");
    }

    // With `--prune`, delete the objects that are no longer in the files.
    prune::prune_objects(session, &args, &prunable, &applied, &report).await
}

/// The objects that were loaded from the files and match the label selector.
struct LoadedObjects {
    /// The objects in the order in which they are applied. Each object comes with the name of its
    /// file and its position in that file.
    planned: Vec<(String, ManifestLocation, FoundObject)>,
    /// An error for each object whose kind neither the server nor the files define.
    unknown_kind_errors: Vec<anyhow::Error>,
}

async fn load_selected_objects(
    session: &Session,
    args: &ApplyArgs,
) -> anyhow::Result<LoadedObjects> {
    let files = FileArgs { strict: args.prune, ..args.files.clone() };
    let manifests = manifest::load(session, &files).await.map_err(|error| {
        if error.is::<manifest::NoObjectsError>() {
            error.context("no objects passed to apply")
        } else {
            error
        }
    })?;
    let selector = args.selector.to_label_selector()?;
    session.kinds().await?;
    // Apply objects of unknown kinds last, because a later manifest may contain the CRD that
    // defines their kind.
    let mut of_known_kinds = Vec::new();
    let mut of_unknown_kinds = Vec::new();
    for manifest in manifests {
        if manifest.matches_selector(&selector)? {
            match session.kind_of(&manifest.object).await {
                Ok(_) => of_known_kinds.push(manifest),
                Err(_) => of_unknown_kinds.push(manifest),
            }
        }
    }
    let mut planned = Vec::new();
    let mut unknown_kind_errors = Vec::new();
    for manifest in of_known_kinds.into_iter().chain(of_unknown_kinds) {
        let kind = manifest.kind(session).await;
        let manifest::Manifest { source, object, origin } = manifest;
        let during = || FailedOperation(format!("error when applying {source:?}"));
        let kind = match kind {
            Ok(kind) => kind,
            Err(error) => {
                unknown_kind_errors.push(error.context(during()));
                continue;
            }
        };
        if object["metadata"]["name"].as_str().is_none_or(str::is_empty) {
            let generated = object["metadata"]["generateName"].is_string();
            let hint = if generated { "; use `create` for generateName" } else { "" };
            let error = anyhow!("{source}: a {} has no metadata.name{hint}", kind.kind);
            return Err(origin.add_manifest_hint_to_error(error));
        }
        let namespace = target::namespace_of(session, &kind, &object);
        let namespace = namespace
            .map_err(|error| origin.add_manifest_hint_to_error(error))
            .with_context(during)?;
        planned.push((source, origin, FoundObject { kind, namespace, object }));
    }
    if planned.is_empty() && unknown_kind_errors.is_empty() {
        bail!("no objects passed to apply; the files contain no objects, or no object matches -l");
    }
    Ok(LoadedObjects { planned, unknown_kind_errors })
}

/// Applies one object. Returns the outcome to print, such as `created` or `unchanged`, and the
/// resulting object.
pub(crate) async fn apply_object(
    session: &Session,
    args: &ApplyArgs,
    kind: &Kind,
    namespace: &str,
    mut desired: Value,
) -> anyhow::Result<(&'static str, Value)> {
    let name = text(&desired["metadata"]["name"]).to_owned();
    if kind.namespaced && desired["metadata"]["namespace"].as_str().is_none_or(str::is_empty) {
        desired.put(&["metadata", "namespace"], namespace);
    }
    let path = kind.object_path(namespace, &name);
    if args.server_side {
        let applied = server_side::apply(session, args, kind, &path, &desired).await?;
        return Ok(("serverside-applied", applied));
    }
    set_last_applied_annotation(&mut desired)?;
    let query = write_options_query(
        args,
        args.write.field_manager.as_deref().unwrap_or(CLIENT_SIDE_MANAGER),
    );
    let is_client_dry_run = args.write.dry_run == DryRun::Client;
    for attempt in 1.. {
        // Read the live object. If the object does not exist, create it.
        let live = match session.get(&path).await {
            Err(error) if is_not_found(&error) => {
                write::remove_resource_version(&mut desired);
                remove_null_fields(&mut desired);
                if args.keeps_annotation {
                    remove_last_applied_annotation(&mut desired);
                }
                if !is_client_dry_run {
                    let path = kind.path(Some(namespace)) + &query;
                    desired = session.request_json(Method::POST, &path, Some(&desired)).await?;
                }
                return Ok(("created", desired));
            }
            live => live?,
        };
        // Compute the patch with a three-way merge of the last applied manifest, the new manifest
        // and the live object.
        let original = read_last_applied_manifest(args, kind, &live)?;
        let (mut patch, content_type) = write::three_way_patch(kind, &original, &desired, &live);
        if args.keeps_annotation {
            remove_last_applied_annotation(&mut patch);
        }
        if patch == json!({}) {
            return Ok(("unchanged", live));
        }
        if !args.overwrite {
            let (changes_by_others, _) = write::patch_between(kind, &original, &live);
            if let Some(field) = conflict::find_conflicting_field(&patch, &changes_by_others) {
                bail!(
                    "the field {field} has another value in the cluster, and --overwrite is false"
                );
            }
        }
        if is_client_dry_run {
            desired.put(&["metadata", "uid"], live["metadata"]["uid"].clone());
            return Ok(("configured", desired));
        }
        // Send the patch. After a conflict, read the object again and retry. With `--force`,
        // recreate an object that cannot be patched.
        let target = format!("{path}{query}");
        let has_resource_version = patch["metadata"]["resourceVersion"].is_string();
        match session.patch(&target, content_type, &patch).await {
            Ok(patched) if patched == live => return Ok(("unchanged", patched)),
            // The manifest was exported earlier, so its `resourceVersion` is outdated. Send the
            // patch again without the version. `kubectl` would instead delete the object, and the
            // object's data would be lost.
            Err(error) if args.force && has_resource_version && is_conflict(&error) => {
                write::remove_resource_version(&mut patch);
                return Ok(("configured", session.patch(&target, content_type, &patch).await?));
            }
            Err(error) if attempt < MAX_WRITE_ATTEMPTS && is_conflict(&error) => {}
            Err(error)
                if args.force
                    && api_status_of(&error).is_some_and(|refusal| refusal.code == 422) =>
            {
                let old =
                    FoundObject { kind: kind.clone(), namespace: namespace.into(), object: live };
                return Ok((
                    "configured",
                    recreate::delete_and_recreate_object(session, old, desired, &query).await?,
                ));
            }
            changed => return Ok(("configured", changed?)),
        }
    }
    bail!("other clients keep changing {}; try again", kind.type_and_name(&name))
}

/// Removes the last-applied annotation from an object or a patch. Also removes `annotations` and
/// `metadata` if they are then empty.
fn remove_last_applied_annotation(value: &mut Value) {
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

/// Removes all fields that are null, at any depth. The patch of a later apply would remove these
/// fields too.
fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        _ => {}
    }
}

/// Reads the last applied manifest from the live object's annotation. If the annotation is missing,
/// returns an empty manifest, and prints a warning unless this is a dry run.
fn read_last_applied_manifest(
    args: &ApplyArgs,
    kind: &Kind,
    live: &Value,
) -> anyhow::Result<Value> {
    let text = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    if text.is_none() && args.write.dry_run == DryRun::None {
        let plural = &kind.plural;
        let name = skiff_api::meta::name(live);
        warn(&format!(
            "resource {plural}/{name} is missing the {LAST_APPLIED} annotation which is required \
             by skiffctl apply. skiffctl apply should only be used on resources created \
             declaratively by either skiffctl create --save-config or skiffctl apply. The missing \
             annotation will be patched automatically."
        ));
    }
    serde_json::from_str(text.filter(|text| !text.is_empty()).unwrap_or("{}"))
        .context("the annotation with the last applied manifest is not valid JSON")
}

/// Builds the URL query that sets the field manager and the field validation of a write request.
fn write_options_query(args: &ApplyArgs, manager: &str) -> String {
    let validation = args.validate.field_validation();
    format!("?fieldManager={}&fieldValidation={validation}", percent_encode(manager))
}

/// Returns whether the object has a non-empty last-applied annotation. A command that writes such
/// an object has to update the annotation.
pub(crate) fn has_last_applied_annotation(object: &Value) -> bool {
    object["metadata"]["annotations"][LAST_APPLIED].as_str().is_some_and(|text| !text.is_empty())
}

/// Stores a copy of the manifest in the manifest's last-applied annotation. The format is exactly
/// the same as in `kubectl`, so that applying the same file with the other client changes nothing.
pub(crate) fn set_last_applied_annotation(desired: &mut Value) -> anyhow::Result<()> {
    let metadata =
        desired.place(&["metadata"]).as_object_mut().context("metadata is not a mapping")?;
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    let annotations =
        annotations.as_object_mut().context("metadata.annotations is not a mapping")?;
    annotations.remove(LAST_APPLIED);
    let text = encode_json_like_go(desired)? + "\n";
    desired.put(&["metadata", "annotations", LAST_APPLIED], text);
    Ok(())
}

/// Encodes JSON in the same way as Go: the keys are sorted, and HTML characters are escaped.
pub(crate) fn encode_json_like_go(value: &Value) -> anyhow::Result<String> {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    let text = serde_json::to_string(&sorted)?;
    // Escape `<`, `>`, `&` and the Unicode line and paragraph separators, as Go does. In JSON they
    // can occur only inside strings, so it is safe to replace them in the whole text.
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
        set_last_applied_annotation(&mut object).unwrap();
        let expected = concat!(
            r#"{"apiVersion":"v1","kind":"A","metadata":{"annotations":{},"name":"n"},"#,
            r#""spec":{"a":[1],"b":"x \u0026\u0026 y \u003c z"}}"#,
            "\n"
        );
        assert_eq!(object["metadata"]["annotations"][LAST_APPLIED], expected);
        // If the object already has the annotation, the old annotation is not nested inside the new
        // annotation.
        set_last_applied_annotation(&mut object).unwrap();
        assert_eq!(object["metadata"]["annotations"][LAST_APPLIED], expected);
    }
}
