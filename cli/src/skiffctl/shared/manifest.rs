//! Reads objects from files, directories, URLs and standard input.

use std::cell::Cell;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use serde_json::Value;
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::{Place as _, text};

use super::connect::{Session, download, warn};
use super::discover::Kind;
use super::origin::{ManifestLocation, ManifestText, add_yaml_hint_to_error};
use crate::skiffctl::advanced::kustomize;
use crate::skiffctl::args::FileArgs;

/// If `-f` refers to a directory, the files with these extensions are read as manifests.
const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// An object and the file that it comes from.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) source: String,
    pub(crate) object: Value,
    pub(crate) origin: ManifestLocation,
}

impl Manifest {
    /// Returns the object's resource type, as [`Session::kind_of`] does. If the kind is unknown,
    /// the error also gives the line in the file and a suggestion.
    pub(crate) async fn kind(&self, session: &Session) -> anyhow::Result<Kind> {
        let served = session.kinds().await?;
        let kind = session.kind_of(&self.object).await;
        kind.map_err(|error| self.origin.explain_unknown_kind(error, &self.object, &served.0))
    }

    /// Returns the object's resource type without contacting the server.
    pub(crate) fn built_in_kind(&self) -> anyhow::Result<Kind> {
        let kind = Kind::built_in_for_object(&self.object);
        kind.map_err(|error| self.origin.add_manifest_hint_to_error(error))
    }

    /// Returns the file and line of the field at `path`, or only the file if the line is unknown.
    fn field_location(&self, path: &str) -> String {
        self.origin.field_location(path).unwrap_or_else(|| self.source.clone())
    }

    /// Returns `true` if the labels in the manifest match `selector`. Fails if the selector reads a
    /// label whose value is not a string. If that label counted as missing instead, `--prune` would
    /// delete the object.
    pub(crate) fn matches_selector(&self, selector: &LabelSelector) -> anyhow::Result<bool> {
        let labels = &self.object["metadata"]["labels"];
        let is_misread = Cell::new(false);
        let matches = selector.matches(|key| {
            let is_well_formed =
                labels.is_null() || (labels.is_object() && is_string_or_null(&labels[key]));
            if !is_well_formed {
                is_misread.set(true);
            }
            labels[key].as_str()
        });
        if is_misread.get() {
            bail!(
                "{}: metadata.labels of {} is read as {labels}; write the labels as a mapping, \
                 and put the values in quotes",
                self.field_location("metadata.labels"),
                kind_and_quoted_name(&self.object)
            );
        }
        Ok(matches)
    }
}

/// The error for a file that contains no objects. The field is the name of the file.
#[derive(Debug, thiserror::Error)]
#[error("{0} contains no objects")]
pub(crate) struct NoObjectsError(String);

/// Loads the objects of all files, in order. A `List` is replaced by its items.
pub(crate) async fn load(session: &Session, files: &FileArgs) -> anyhow::Result<Vec<Manifest>> {
    let mut manifests = load_without_name_checks(files).await?;
    for manifest in &mut manifests {
        let is_name_valid = is_string_or_null(&manifest.object["metadata"]["name"]);
        let field = if is_name_valid { "metadata.namespace" } else { "metadata.name" };
        let checked = check_name_and_namespace(&mut manifest.object, &session.namespace);
        checked.with_context(|| manifest.field_location(field))?;
    }
    Ok(manifests)
}

/// Rejects an object whose name or namespace is not a string, because every command would treat
/// such a value as missing. This can happen if the quotes are missing: YAML reads `010` as the
/// number 8, and `no` as `false`.
///
/// There is one exception. Suppose that the command runs in the namespace `010`, and the manifest
/// says `namespace: 010`. The user clearly means the command's `namespace`, so the object gets that
/// namespace and is not rejected.
pub(crate) fn check_name_and_namespace(object: &mut Value, namespace: &str) -> anyhow::Result<()> {
    if let Some(object_namespace) = object.pointer_mut("/metadata/namespace")
        && !is_string_or_null(object_namespace)
        && skiff_text::yaml::read(namespace).is_ok_and(|unquoted| unquoted == *object_namespace)
    {
        *object_namespace = namespace.into();
    }
    for field in ["name", "namespace"] {
        let value = &object["metadata"][field];
        if !is_string_or_null(value) {
            bail!(
                "metadata.{field} of {} is not a string, but is read as {value}; put it in quotes",
                kind_and_quoted_name(object)
            );
        }
    }
    Ok(())
}

fn is_string_or_null(value: &Value) -> bool {
    value.is_string() || value.is_null()
}

/// Formats an object's kind and name for a message, such as `ConfigMap "web"`.
fn kind_and_quoted_name(object: &Value) -> String {
    format!("{} {}", text(&object["kind"]), object["metadata"]["name"])
}

async fn load_without_name_checks(files: &FileArgs) -> anyhow::Result<Vec<Manifest>> {
    if files.is_empty() {
        bail!("must specify one of -f and -k; these flags select the manifests to read");
    }
    if let Some(directory) = &files.kustomize {
        if files.recursive {
            bail!(
                "-R cannot be combined with -k; list the subdirectories in the kustomization \
                 instead"
            );
        }
        let source = directory.display().to_string();
        let objects = kustomize::build_with_origins(directory)?;
        return Ok(objects
            .into_iter()
            .map(|(object, origin)| Manifest { source: source.clone(), object, origin })
            .collect());
    }
    let mut manifests = Vec::new();
    for name in &files.filename {
        if name.starts_with("http://") || name.starts_with("https://") {
            let text = download(name).await.and_then(|bytes| Ok(skiff_text::yaml::decode(&bytes)?));
            let text = text.with_context(|| format!("cannot read {name}"))?;
            parse_and_add_manifests(&mut manifests, files, name, &text)?;
            continue;
        }
        for file in manifest_files_at(Path::new(name), files)? {
            let source_name = if file == Path::new("-") {
                "standard input".into()
            } else {
                file.display().to_string()
            };
            let text = read(&file).with_context(|| format!("cannot read {source_name}"))?;
            parse_and_add_manifests(&mut manifests, files, &source_name, &text)?;
        }
    }
    if manifests.is_empty() {
        let names: Vec<&str> = files
            .filename
            .iter()
            .map(|name| if name == "-" { "standard input" } else { name })
            .collect();
        bail!(NoObjectsError(names.join(",")));
    }
    Ok(manifests)
}

fn parse_and_add_manifests(
    manifests: &mut Vec<Manifest>,
    files: &FileArgs,
    source: &str,
    text: &str,
) -> anyhow::Result<()> {
    let context = || format!("error parsing {source}");
    let documents = parse_documents(text).with_context(context)?;
    // A document counts as a Kubernetes object only if it has at least two of these fields.
    // Patches, Helm charts and their values files may have one of them.
    let fields = ["apiVersion", "kind", "metadata", "spec"];
    let looks_like_object =
        |document: &Value| fields.into_iter().filter_map(|name| document.get(name)).count() > 1;
    if files.skips_other_documents && !documents.iter().all(looks_like_object) {
        warn(&format!("{source}: skipping a document that is not a Kubernetes object"));
    }
    let should_read =
        |document: &Value| !files.skips_other_documents || looks_like_object(document);
    let parsed =
        manifests_from_documents(&ManifestText::new(source, text), documents, &should_read)
            .with_context(context)?;
    if parsed.is_empty() && files.strict {
        bail!(NoObjectsError(source.to_owned()));
    }
    manifests.extend(parsed);
    Ok(())
}

/// Reads a text file, or standard input if `path` is `-`.
pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    Ok(skiff_text::yaml::decode(&read_bytes(path)?)?)
}

/// Reads the bytes of a file, or of standard input if `path` is `-`.
pub(crate) fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    if path != Path::new("-") {
        return fs::read(path);
    }
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn manifest_files_at(path: &Path, args: &FileArgs) -> anyhow::Result<Vec<PathBuf>> {
    if path == Path::new("-") || !path.is_dir() {
        if path != Path::new("-") && !path.exists() {
            bail!("the path {:?} does not exist", path.display().to_string());
        }
        return Ok(vec![path.to_owned()]);
    }
    let files = manifest_files_in_directory(path, args)?;
    if files.is_empty() {
        bail!(
            "the directory {} contains no manifests; expected files that end in .yaml, .yml or \
             .json (use -R to include subdirectories)",
            path.display()
        );
    }
    Ok(files)
}

/// Lists the manifest files in a directory, sorted by name.
///
/// If a subdirectory were skipped silently, `--prune` would delete its objects. An unreadable
/// subdirectory is therefore an error. A symbolic link to a directory is not followed. It causes an
/// error in strict mode, and a warning otherwise.
fn manifest_files_in_directory(directory: &Path, args: &FileArgs) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect);
    let mut entries: Vec<fs::DirEntry> =
        entries.with_context(|| format!("cannot read {}", directory.display()))?;
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            if args.recursive {
                files.extend(manifest_files_in_directory(&path, args)?);
            }
        } else if args.recursive && path.is_dir() {
            let text = format!(
                "-R does not follow the symbolic link {}; specify the linked directory with -f",
                path.display()
            );
            if args.strict {
                bail!("{text}");
            }
            warn(&text);
        } else if path
            .extension()
            .is_some_and(|extension| MANIFEST_EXTENSIONS.iter().any(|known| extension == *known))
        {
            files.push(path);
        }
    }
    Ok(files)
}

/// Parses the objects in a text that has no file name, such as the text from an editor.
pub(crate) fn parse(text: &str) -> anyhow::Result<Vec<Value>> {
    Ok(parse_with_origins(text)?.into_iter().map(|manifest| manifest.object).collect())
}

/// Parses the objects in a text that has no file name, and records the position of each object in
/// the text.
pub(crate) fn parse_with_origins(text: &str) -> anyhow::Result<Vec<Manifest>> {
    manifests_from_documents(&ManifestText::new("", text), parse_documents(text)?, &|_| true)
}

/// Parses a text as a sequence of YAML documents, or as JSON.
pub(crate) fn parse_documents(text: &str) -> anyhow::Result<Vec<Value>> {
    skiff_text::yaml::read_all(text).map_err(|error| add_yaml_hint_to_error(text, error.into()))
}

/// Converts the parsed `documents` of `source` into manifests that know their position in the text.
/// Skips a document if `should_read` returns `false` for it.
pub(crate) fn manifests_from_documents(
    source: &ManifestText,
    documents: Vec<Value>,
    should_read: &dyn Fn(&Value) -> bool,
) -> anyhow::Result<Vec<Manifest>> {
    let mut manifests = Vec::new();
    for (index, document) in
        documents.into_iter().enumerate().filter(|(_, document)| should_read(document))
    {
        let objects = objects_in_documents(vec![document])
            .map_err(|error| source.explain_invalid_document(index, error))?;
        for (item, object) in objects.into_iter().enumerate() {
            let origin = source.origin(index, item);
            manifests.push(Manifest { source: source.name.clone(), object, origin });
        }
    }
    Ok(manifests)
}

/// Returns the objects in `documents`. A `List` is replaced by its items.
pub(crate) fn objects_in_documents(documents: Vec<Value>) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for document in documents {
        match document {
            object @ Value::Object(_) => push_object_or_list_items(object, &mut objects)?,
            other => bail!("expected an object with apiVersion and kind, found {other}"),
        }
    }
    Ok(objects)
}

fn push_object_or_list_items(mut object: Value, objects: &mut Vec<Value>) -> anyhow::Result<()> {
    let kind = text(&object["kind"]).to_owned();
    if kind.is_empty() || text(&object["apiVersion"]).is_empty() {
        bail!(
            "an object in the manifest has no {} field",
            if kind.is_empty() { "kind" } else { "apiVersion" }
        );
    }
    if kind.ends_with("List") && object["items"].is_array() {
        let Value::Array(items) = object.place(&["items"]).take() else { return Ok(()) };
        return items.into_iter().try_for_each(|mut item| {
            // The items of a typed list, such as a `PodList`, have no `apiVersion` and `kind`.
            // Derive both fields from the list.
            if item["kind"].is_null() && item["apiVersion"].is_null() {
                item.put(&["kind"], kind.strip_suffix("List").unwrap_or_default());
                item.put(&["apiVersion"], object["apiVersion"].clone());
            }
            push_object_or_list_items(item, objects)
        });
    }
    objects.push(object);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed_kinds(text: &str) -> anyhow::Result<Vec<String>> {
        let objects = parse(text)?;
        Ok(objects.iter().map(|object| object["kind"].as_str().unwrap().to_owned()).collect())
    }

    #[test]
    fn documents_and_lists() {
        let text = "# first\napiVersion: v1\nkind: A\n---\n---\napiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: B}\n- {apiVersion: v1, kind: C}\n";
        assert_eq!(parsed_kinds(text).unwrap(), ["A", "B", "C"]);
        assert_eq!(parsed_kinds("{\"apiVersion\": \"v1\", \"kind\": \"A\"}").unwrap(), ["A"]);
        assert_eq!(parsed_kinds("").unwrap(), Vec::<String>::new());
    }

    #[test]
    fn only_the_commands_own_namespace_needs_no_quotes() {
        for written in ["4711", "010", "089", "12e3", "no"] {
            let mut object =
                skiff_text::yaml::read(&format!("metadata: {{namespace: {written}}}")).unwrap();
            for other in ["default", "7"] {
                assert!(
                    check_name_and_namespace(&mut object, other).is_err(),
                    "{written} in {other}"
                );
            }
            check_name_and_namespace(&mut object, written).unwrap();
            assert_eq!(object["metadata"]["namespace"], written);
        }
    }

    #[test]
    fn a_selector_reads_only_text() {
        let selector = LabelSelector::parse("a=2").unwrap();
        for (labels, expected) in
            [("{a: '2', b: 3}", Some(true)), ("", Some(false)), ("{a: 2}", None), ("[a=2]", None)]
        {
            let object = skiff_text::yaml::read(&format!("metadata:\n  labels: {labels}")).unwrap();
            let manifest =
                Manifest { source: "f".into(), object, origin: ManifestLocation::default() };
            assert_eq!(manifest.matches_selector(&selector).ok(), expected, "{labels}");
        }
    }

    #[test]
    fn other_documents_are_skipped_on_request() {
        let files = FileArgs { skips_other_documents: true, ..FileArgs::default() };
        let mut manifests = Vec::new();
        let text = "Pulled: chart\n---\napiVersion: v1\nkind: A\n";
        parse_and_add_manifests(&mut manifests, &files, "f", text).unwrap();
        assert_eq!(manifests.len(), 1);
        assert!(parse_and_add_manifests(&mut manifests, &files, "f", "spec: {}").is_ok());
        assert!(parse_and_add_manifests(&mut manifests, &files, "f", "kind: A\nspec: {}").is_err());
        assert!(parse_and_add_manifests(&mut manifests, &FileArgs::default(), "f", text).is_err());
    }

    #[test]
    fn invalid_manifests_are_refused() {
        for text in [
            "- a\n",
            "just text\n",
            "kind: A\n",
            "apiVersion: v1\n",
            "a: [\n",
            "apiVersion: v1\nkind: List\nitems: [1]\n",
        ] {
            assert!(parsed_kinds(text).is_err(), "{text}");
        }
    }
}
