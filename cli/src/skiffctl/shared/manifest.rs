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
use super::origin::{Origin, Source, explain_text};
use crate::skiffctl::advanced::kustomize;
use crate::skiffctl::args::FileArgs;

/// Extensions of files that are read from a directory.
const ENDINGS: [&str; 3] = ["yaml", "yml", "json"];

/// An object and the file that it comes from.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) source: String,
    pub(crate) object: Value,
    pub(crate) origin: Origin,
}

impl Manifest {
    /// [`Session::kind_of`], with the line and a suggestion in the error.
    pub(crate) async fn kind(&self, session: &Session, local: bool) -> anyhow::Result<Kind> {
        let served = if local { None } else { Some(session.kinds().await?) };
        session.kind_of(&self.object, local).await.map_err(|error| match served {
            Some(served) => self.origin.explain_kind(error, &self.object, &served.0),
            None => self.origin.explain(error),
        })
    }

    /// File and line of a field; only the file if the line is unknown.
    fn place(&self, path: &str) -> String {
        self.origin.place(path).unwrap_or_else(|| self.source.clone())
    }

    /// Whether the labels in the file match. One that is not text must not count as missing:
    /// `--prune` would delete its object.
    pub(crate) fn matches(&self, selector: &LabelSelector) -> anyhow::Result<bool> {
        let labels = &self.object["metadata"]["labels"];
        let is_misread = Cell::new(false);
        let matches = selector.matches(|key| {
            if !(labels.is_null() || labels.is_object() && is_text_or_null(&labels[key])) {
                is_misread.set(true);
            }
            labels[key].as_str()
        });
        if is_misread.get() {
            bail!(
                "{}: metadata.labels of {} is read as {labels}; write a mapping with values in quotes",
                self.place("metadata.labels"),
                shown(&self.object)
            );
        }
        Ok(matches)
    }
}

/// A file without objects, by its name.
#[derive(Debug, thiserror::Error)]
#[error("{0} holds no objects")]
pub(crate) struct NoObjects(String);

/// Loads all objects of all files in order, with the items of lists.
pub(crate) async fn load(session: &Session, files: &FileArgs) -> anyhow::Result<Vec<Manifest>> {
    let mut manifests = load_unchecked(files).await?;
    for manifest in &mut manifests {
        let has_name = is_text_or_null(&manifest.object["metadata"]["name"]);
        let field = if has_name { "metadata.namespace" } else { "metadata.name" };
        let checked = check_identity(&mut manifest.object, &session.namespace);
        checked.with_context(|| manifest.place(field))?;
    }
    Ok(manifests)
}

/// Refuses a name or namespace that is not text, which every verb would take for a missing one.
/// The command's own `namespace` needs no quotes, since it tells the spelling: YAML reads
/// `010` as 8 and `no` as false.
pub(crate) fn check_identity(object: &mut Value, namespace: &str) -> anyhow::Result<()> {
    if let Some(own) = object.pointer_mut("/metadata/namespace")
        && !is_text_or_null(own)
        && skiff_yaml::read(namespace).is_ok_and(|unquoted| unquoted == *own)
    {
        *own = namespace.into();
    }
    for field in ["name", "namespace"] {
        let value = &object["metadata"][field];
        if !is_text_or_null(value) {
            bail!(
                "metadata.{field} of {} is not a string, but is read as {value}; put it in quotes",
                shown(object)
            );
        }
    }
    Ok(())
}

fn is_text_or_null(value: &Value) -> bool {
    value.is_string() || value.is_null()
}

/// `ConfigMap "web"`.
fn shown(object: &Value) -> String {
    format!("{} {}", text(&object["kind"]), object["metadata"]["name"])
}

async fn load_unchecked(files: &FileArgs) -> anyhow::Result<Vec<Manifest>> {
    if files.is_empty() {
        bail!("must specify one of -f and -k; name the files");
    }
    if let Some(directory) = &files.kustomize {
        if files.recursive {
            bail!("-R has no meaning for -k; list the directories in the kustomization");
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
            let text = download(name).await.and_then(|bytes| Ok(skiff_yaml::decode(&bytes)?));
            let text = text.with_context(|| format!("cannot read {name}"))?;
            add(&mut manifests, files, name, &text)?;
            continue;
        }
        for file in files_of(Path::new(name), files)? {
            let shown = if file == Path::new("-") {
                "standard input".into()
            } else {
                file.display().to_string()
            };
            let text = read(&file).with_context(|| format!("cannot read {shown}"))?;
            add(&mut manifests, files, &shown, &text)?;
        }
    }
    if manifests.is_empty() {
        let names: Vec<&str> = files
            .filename
            .iter()
            .map(|name| if name == "-" { "standard input" } else { name })
            .collect();
        bail!(NoObjects(names.join(",")));
    }
    Ok(manifests)
}

fn add(
    manifests: &mut Vec<Manifest>,
    files: &FileArgs,
    source: &str,
    text: &str,
) -> anyhow::Result<()> {
    let context = || format!("error parsing {source}");
    let documents = documents(text).with_context(context)?;
    // Patches, charts and their values can have one of these.
    let fields = ["apiVersion", "kind", "metadata", "spec"];
    let is_meant = |it: &Value| fields.into_iter().filter_map(|name| it.get(name)).count() > 1;
    if files.skips_other_documents && !documents.iter().all(is_meant) {
        warn(&format!("{source}: skipping a document that is no Kubernetes object"));
    }
    let is_read = |it: &Value| !files.skips_other_documents || is_meant(it);
    let found = located(&Source::new(source, text), documents, &is_read).with_context(context)?;
    if found.is_empty() && files.strict {
        bail!(NoObjects(source.to_owned()));
    }
    manifests.extend(found);
    Ok(())
}

/// Reads a text file, or standard input for `-`.
pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    Ok(skiff_yaml::decode(&read_bytes(path)?)?)
}

/// Reads a file, or standard input for `-`.
pub(crate) fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    if path != Path::new("-") {
        return fs::read(path);
    }
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn files_of(path: &Path, args: &FileArgs) -> anyhow::Result<Vec<PathBuf>> {
    if path == Path::new("-") || !path.is_dir() {
        if path != Path::new("-") && !path.exists() {
            bail!("the path {:?} does not exist", path.display().to_string());
        }
        return Ok(vec![path.to_owned()]);
    }
    let files = files_below(path, args)?;
    if files.is_empty() {
        bail!(
            "no files of objects in {}; expected one of .yaml, .yml, .json, or -R for subdirectories",
            path.display()
        );
    }
    Ok(files)
}

/// Lists the manifests of a directory, in order. `--prune` would delete the objects of a
/// subdirectory that is left out, so an unreadable one is an error, and a link can be.
fn files_below(directory: &Path, args: &FileArgs) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect);
    let mut entries: Vec<fs::DirEntry> =
        entries.with_context(|| format!("cannot read {}", directory.display()))?;
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            if args.recursive {
                files.extend(files_below(&path, args)?);
            }
        } else if args.recursive && path.is_dir() {
            let text = format!(
                "-R does not follow the link {}; name the directories with -f",
                path.display()
            );
            if args.strict {
                bail!("{text}");
            }
            warn(&text);
        } else if path.extension().is_some_and(|end| ENDINGS.iter().any(|known| end == *known)) {
            files.push(path);
        }
    }
    Ok(files)
}

/// Parses the objects in the text of an editor.
pub(crate) fn parse(text: &str) -> anyhow::Result<Vec<Value>> {
    Ok(parse_located(text)?.into_iter().map(|manifest| manifest.object).collect())
}

/// The same with the place of each object.
pub(crate) fn parse_located(text: &str) -> anyhow::Result<Vec<Manifest>> {
    located(&Source::new("", text), documents(text)?, &|_| true)
}

/// Parses YAML documents or JSON.
pub(crate) fn documents(text: &str) -> anyhow::Result<Vec<Value>> {
    skiff_yaml::read_all(text).map_err(|error| explain_text(text, error.into()))
}

/// The objects in those `documents` of a source that are to be read.
pub(crate) fn located(
    source: &Source,
    documents: Vec<Value>,
    is_read: &dyn Fn(&Value) -> bool,
) -> anyhow::Result<Vec<Manifest>> {
    let mut manifests = Vec::new();
    for (index, document) in documents.into_iter().enumerate().filter(|(_, it)| is_read(it)) {
        let objects = objects_of(vec![document]).map_err(|error| source.explain(index, error))?;
        for (item, object) in objects.into_iter().enumerate() {
            let origin = source.origin(index, item);
            manifests.push(Manifest { source: source.name.clone(), object, origin });
        }
    }
    Ok(manifests)
}

/// The objects in documents, with the items of lists in their place.
pub(crate) fn objects_of(documents: Vec<Value>) -> anyhow::Result<Vec<Value>> {
    let mut objects = Vec::new();
    for document in documents {
        match document {
            object @ Value::Object(_) => flatten(object, &mut objects)?,
            other => bail!("expected an object with apiVersion and kind, found {other}"),
        }
    }
    Ok(objects)
}

fn flatten(mut object: Value, objects: &mut Vec<Value>) -> anyhow::Result<()> {
    let kind = text(&object["kind"]).to_owned();
    if kind.is_empty() || text(&object["apiVersion"]).is_empty() {
        bail!("an object has no {}", if kind.is_empty() { "kind" } else { "apiVersion" });
    }
    if kind.ends_with("List") && object["items"].is_array() {
        let Value::Array(items) = object.place(&["items"]).take() else { return Ok(()) };
        return items.into_iter().try_for_each(|mut item| {
            // Items of a typed list have no `apiVersion` and `kind`.
            if item["kind"].is_null() && item["apiVersion"].is_null() {
                item.put(&["kind"], kind.strip_suffix("List").unwrap_or_default());
                item.put(&["apiVersion"], object["apiVersion"].clone());
            }
            flatten(item, objects)
        });
    }
    objects.push(object);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(text: &str) -> Result<Vec<String>, String> {
        let objects = parse(text).map_err(|error| format!("{error:#}"))?;
        Ok(objects.iter().map(|object| object["kind"].as_str().unwrap().to_owned()).collect())
    }

    #[test]
    fn documents_and_lists() {
        let text = "# first\napiVersion: v1\nkind: A\n---\n---\napiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: B}\n- {apiVersion: v1, kind: C}\n";
        assert_eq!(kinds(text).unwrap(), ["A", "B", "C"]);
        assert_eq!(kinds("{\"apiVersion\": \"v1\", \"kind\": \"A\"}").unwrap(), ["A"]);
        assert_eq!(kinds("").unwrap(), Vec::<String>::new());
    }

    #[test]
    fn only_the_commands_own_namespace_needs_no_quotes() {
        for written in ["4711", "010", "089", "12e3", "no"] {
            let mut object =
                skiff_yaml::read(&format!("metadata: {{namespace: {written}}}")).unwrap();
            for other in ["default", "7"] {
                assert!(check_identity(&mut object, other).is_err(), "{written} in {other}");
            }
            check_identity(&mut object, written).unwrap();
            assert_eq!(object["metadata"]["namespace"], written);
        }
    }

    #[test]
    fn a_selector_reads_only_text() {
        let selector = LabelSelector::parse("a=2").unwrap();
        for (labels, expected) in
            [("{a: '2', b: 3}", Some(true)), ("", Some(false)), ("{a: 2}", None), ("[a=2]", None)]
        {
            let object = skiff_yaml::read(&format!("metadata:\n  labels: {labels}")).unwrap();
            let manifest = Manifest { source: "f".into(), object, origin: Origin::default() };
            assert_eq!(manifest.matches(&selector).ok(), expected, "{labels}");
        }
    }

    #[test]
    fn other_documents_are_skipped_on_request() {
        let files = FileArgs { skips_other_documents: true, ..FileArgs::default() };
        let mut found = Vec::new();
        let text = "Pulled: chart\n---\napiVersion: v1\nkind: A\n";
        add(&mut found, &files, "f", text).unwrap();
        assert_eq!(found.len(), 1);
        assert!(add(&mut found, &files, "f", "spec: {}").is_ok());
        assert!(add(&mut found, &files, "f", "kind: A\nspec: {}").is_err());
        assert!(add(&mut found, &FileArgs::default(), "f", text).is_err());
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
            assert!(kinds(text).is_err(), "{text}");
        }
    }
}
