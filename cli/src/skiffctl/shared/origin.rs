//! Remembers where an object is in its manifest file, and adds that position and a suggested fix to
//! errors.
//!
//! The server's message is never changed. [`skiff_text::yaml::mistakes`] reads the manifest again to look
//! for the cause, but only after a failure. This module tells it which fields to examine.

use std::cell::OnceCell;
use std::rc::Rc;

use anyhow::anyhow;
use kube::core::Status;
use serde_json::{Value, json};
use skiff_api::catalogue::Outline;
use skiff_api::shape::{self, Struct};
use skiff_api::untyped::text;
use skiff_diagnosis::names::nearest;
use skiff_text::yaml::Dialect;
use skiff_text::yaml::mistakes::{self, Written};

use super::discover::Kind;
use super::errors::{self, Advice};
use super::kubeconfig::kubeconfig_paths;
use crate::skiffctl::args::GlobalArgs;

/// The fields that contain maps of labels or quantities. The server's errors about these maps refer
/// to no field, or to a field path that does not exist in the manifest.
const LABEL_AND_QUANTITY_MAPS: [&str; 8] =
    ["labels", "matchLabels", "selector", "nodeSelector", "limits", "requests", "hard", "capacity"];

/// The fields that accept an integer or a string. The server's decoder accepts a quoted number in
/// these fields, so only validation can reject it.
const INT_OR_STRING_FIELDS: [&str; 5] =
    [".port", ".targetPort", ".maxSurge", ".maxUnavailable", ".minAvailable"];

/// When the API server rejects a field, `skiffctl` looks for a mistyped character in the field's
/// value. It skips this search for validation errors with these reasons, because a mistyped
/// character cannot cause them.
const REASONS_UNRELATED_TO_CHARACTERS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueTooLong", "FieldValueTooMany"];

/// A text that contains manifests, together with the name of its file.
#[derive(Debug, Clone)]
pub(crate) struct ManifestText {
    /// The name of the file. It is empty if the text comes from an editor.
    pub(crate) name: String,
    text: Rc<str>,
    dialect: Dialect,
    /// The objects in each YAML document of the text, with their line numbers. They are needed only
    /// to explain errors, so they are parsed on first use. The result is cached, because a large
    /// file may cause one error for each of its objects.
    objects: Rc<OnceCell<Vec<Vec<Written>>>>,
}

impl ManifestText {
    pub(crate) fn new(name: &str, text: &str) -> Self {
        Self {
            name: name.into(),
            text: text.into(),
            dialect: Dialect::Kubernetes,
            objects: Rc::default(),
        }
    }

    /// Wraps the text of a manifest file or a patch that belongs to a kustomization.
    pub(crate) fn for_kustomization(name: &str, text: &str) -> Self {
        Self { dialect: Dialect::Kustomize, ..Self::new(name, text) }
    }

    /// Returns the origin of one object. `document` is the index of its YAML document. `item` is
    /// its index in that document's `List`, or 0 if the document is not a list.
    pub(crate) fn origin(&self, document: usize, item: usize) -> ManifestLocation {
        ManifestLocation(vec![(self.clone(), document, item)])
    }

    /// Explains why a document is not a valid object. Returns the mistake in the text if one is
    /// found, and otherwise the original `error`.
    pub(crate) fn explain_invalid_document(
        &self,
        document: usize,
        error: anyhow::Error,
    ) -> anyhow::Error {
        let in_document = || {
            let written = self.object_with_line_numbers(document, 0)?;
            written.misread().or_else(|| written.incomplete())
        };
        match mistakes::in_text(&self.text).or_else(in_document) {
            Some(mistake) => mistake.into(),
            None => error,
        }
    }

    fn object_with_line_numbers(&self, document: usize, item: usize) -> Option<&Written> {
        let objects = self.objects.get_or_init(|| Written::all(&self.text, self.dialect));
        objects.get(document)?.get(item)
    }

    /// Puts the file name, if there is one, before `text`, as in `web.yaml: line 3`.
    fn prefix_with_file_name(&self, text: &str) -> String {
        if self.name.is_empty() { text.into() } else { format!("{}: {text}", self.name) }
    }
}

/// Records where an object was defined, so that errors can name the file and the line.
///
/// There is one entry for the object's manifest, and one for each patch of the object. An entry
/// contains the file's text and the index of the YAML document in that file. If the document is a
/// `List`, the entry also contains the object's index. A generated object was not read from a file,
/// so it has no entry for a manifest.
#[derive(Debug, Clone, Default)]
pub(crate) struct ManifestLocation(Vec<(ManifestText, usize, usize)>);

impl ManifestLocation {
    pub(crate) fn add_patch(&mut self, patch: Self) {
        self.0.extend(patch.0);
    }

    /// Returns the file and line of the field at `path`, such as `web.yaml: line 3`.
    pub(crate) fn field_location(&self, path: &str) -> Option<String> {
        let (source, written) = self.parsed_manifest_and_patches().next()?;
        Some(source.prefix_with_file_name(&format!("line {}", written.line(path))))
    }

    /// Looks for a mistake in the object's manifest that explains `error`. If there is such a
    /// mistake, adds it to the error.
    pub(crate) fn add_manifest_hint_to_error(&self, error: anyhow::Error) -> anyhow::Error {
        // The status codes 400 and 422 mean that the API server rejected the object's content.
        // Treat 500 in the same way, because server-side apply returns 500 for a value of the wrong
        // type.
        let rejection =
            errors::api_status_of(&error).filter(|status| matches!(status.code, 400 | 422 | 500));
        let object = self
            .parsed_manifest_and_patches()
            .next()
            .map(|(_, written)| written.value())
            .unwrap_or_default();
        let advice = self.find_mistake_in_manifest_or_patches(&Written::misread).or_else(|| {
            self.find_mistake_in_manifest_or_patches(&|written| {
                find_cause_of_rejection(written, &object, rejection?)
            })
        });
        append_advice(error, advice)
    }

    /// Adds a suggestion to the error about an `object` whose kind is not among the `served` types.
    pub(crate) fn explain_unknown_kind(
        &self,
        error: anyhow::Error,
        object: &Value,
        served: &[Kind],
    ) -> anyhow::Error {
        let advice = self.find_mistake_in_manifest_or_patches(&Written::misread).or_else(|| {
            let (field, suggestion) = suggest_known_kind(object, served);
            Some(match self.field_location(field) {
                Some(place) => format!("{place}: {suggestion}"),
                None => suggestion,
            })
        });
        append_advice(error, advice)
    }

    fn parsed_manifest_and_patches(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&ManifestText, &Written)> {
        self.0.iter().filter_map(|(source, document, item)| {
            Some((source, source.object_with_line_numbers(*document, *item)?))
        })
    }

    /// Returns the first mistake that `find` reports in the object or its patches. The search
    /// starts at the last patch, because its values override all earlier values.
    fn find_mistake_in_manifest_or_patches(
        &self,
        find: &dyn Fn(&Written) -> Option<skiff_text::yaml::Error>,
    ) -> Option<String> {
        let mut places = self.parsed_manifest_and_patches().rev();
        places.find_map(|(source, written)| {
            Some(source.prefix_with_file_name(&find(written)?.to_string()))
        })
    }
}

/// Looks for a common YAML mistake in `text`, and uses it to improve `error`.
///
/// If `text` is not valid YAML, returns a description of the mistake instead of `error`. If `text`
/// is valid, `error` may have another cause, so the description is only appended to `error`.
pub(crate) fn add_yaml_hint_to_error(text: &str, error: anyhow::Error) -> anyhow::Error {
    match mistakes::in_text(text) {
        Some(mistake) if skiff_text::yaml::read_all(text).is_err() => mistake.into(),
        mistake => append_advice(error, mistake.as_ref().map(ToString::to_string)),
    }
}

/// Looks for a mistake in the kubeconfig files that explains `error`, and reports that mistake.
/// Only regular files are examined, because a pipe cannot be read a second time.
pub(crate) fn explain_kubeconfig_error(global: &GlobalArgs, error: anyhow::Error) -> anyhow::Error {
    for path in kubeconfig_paths(global).iter().filter(|path| path.is_file()) {
        let Ok(text) = super::manifest::read(path) else { continue };
        let in_text = mistakes::in_text(&text);
        if let Some(mistake) = &in_text
            && skiff_text::yaml::read_all(&text).is_err()
        {
            return anyhow!("cannot read the kubeconfig {}: {mistake}", path.display());
        }
        let found = in_text.or_else(|| {
            let written = Written::first(&text)?;
            let in_entries = || written.in_mappings(&["cluster", "context", "user"]);
            written.in_field("current-context").or_else(in_entries)
        });
        if let Some(mistake) = found {
            return append_advice(error, Some(format!("{}: {mistake}", path.display())));
        }
    }
    error
}

fn append_advice(error: anyhow::Error, advice: Option<String>) -> anyhow::Error {
    match advice {
        Some(advice) if errors::api_status_of(&error).is_some() => error.context(Advice(advice)),
        Some(advice) => anyhow!("{error:#}; {advice}"),
        None => error,
    }
}

/// Looks for the YAML mistake that made the API server reject `object` with `status`. The parameter
/// `written` is the YAML to search. It comes from the object's manifest, or from a Kustomize patch
/// for the object.
fn find_cause_of_rejection(
    written: &Written,
    object: &Value,
    status: &Status,
) -> Option<skiff_text::yaml::Error> {
    let version = text(&object["apiVersion"]);
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    let fields = Outline::find_kind(group, version, text(&object["kind"])).and_then(Outline::shape);

    // A validation error refers to specific fields. A decoding error refers to no field, or to the
    // whole patch.
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let causes =
        Vec::from_iter(causes.filter(|cause| !matches!(cause.field.as_str(), "" | "patch")));
    let in_field = causes.iter().find_map(|cause| {
        if REASONS_UNRELATED_TO_CHARACTERS.contains(&cause.reason.as_str()) {
            return None;
        }
        let wanted = match cause.message.split_once("must be of type ") {
            Some((_, wanted)) => wanted,
            None if INT_OR_STRING_FIELDS.iter().any(|end| cause.field.ends_with(end)) => "intstr.",
            None => "",
        };
        written.wrong_type(&cause.field, wanted).or_else(|| written.in_field(&cause.field))
    });
    if in_field.is_some() {
        return in_field;
    }
    if causes.is_empty()
        && let Some(mistake) = find_decoding_mistake(written, fields, status)
    {
        return Some(mistake);
    }
    match fields {
        None => None,
        Some(_) if object["kind"] == "Secret" => written.in_mappings(&["labels", "data"]),
        Some(_) => written.in_mappings(&LABEL_AND_QUANTITY_MAPS),
    }
}

/// Finds a value of the wrong type, or an unknown field. For a custom resource, `fields` is `None`,
/// and only the metadata is checked.
fn find_decoding_mistake(
    written: &Written,
    fields: Option<&'static Struct>,
    status: &Status,
) -> Option<skiff_text::yaml::Error> {
    let (object, fields) = match fields {
        Some(fields) => (written.value(), fields),
        // The metadata has the same fields in every kind, so check it against the schema of a Pod.
        None => (json!({"metadata": written.value()["metadata"]}), Struct::named("core.v1.Pod")?),
    };
    if let Some(wrong) = shape::wrong_type(&object, fields) {
        return written.wrong_type(&wrong.path, &wrong.wanted);
    }
    // Report an unknown field only if the server's message mentions it. The server may accept other
    // unknown fields, because of `--validate` or in an old API version.
    let is_mentioned =
        |path: &&String| path.rsplit('.').next().is_some_and(|key| status.message.contains(key));
    shape::unknown_fields(&object, fields)
        .iter()
        .find(is_mentioned)
        .map(|path| written.unknown_field(path))
}

/// Suggests a fix for an object whose kind is unknown. Returns the field to correct, and the
/// advice.
fn suggest_known_kind(object: &Value, served: &[Kind]) -> (&'static str, String) {
    let version = text(&object["apiVersion"]);
    let name = text(&object["kind"]);
    let group = version.split_once('/').map_or("", |(group, _)| group);
    // Check whether the object's API group seems to belong to another project. That is the case if
    // the server has no group with this or a similar name. The error must then not suggest one of
    // the server's kinds, because custom kinds often have the same name as a built-in kind.
    let is_custom = group.contains('.')
        && served.iter().all(|kind| kind.group != group)
        && nearest(group, served.iter().map(|kind| kind.group.as_str())).is_none();
    let named = served.iter().find(|kind| kind.is_named(&name.to_lowercase()));
    let meant = named.map(|kind| kind.kind.as_str());
    let meant = meant.or_else(|| nearest(name, served.iter().map(|kind| kind.kind.as_str())));
    let candidates = served.iter().filter(|kind| !is_custom && Some(kind.kind.as_str()) == meant);
    let distance =
        |kind: &&Kind| (kind.api_version() != version, !kind.is_listed, kind.group != group);
    let Some(closest) = candidates.min_by_key(distance) else {
        let why = "`skiffctl api-resources` lists the known kinds; for a custom kind, create its \
             CustomResourceDefinition first";
        return ("kind", why.into());
    };
    match (closest.kind.as_str(), closest.api_version()) {
        (kind, right) if right == version => ("kind", format!("did you mean `kind: {kind}`?")),
        (kind, right) if kind == name => {
            ("apiVersion", format!("did you mean `apiVersion: {right}`?"))
        }
        (kind, right) => {
            ("kind", format!("did you mean `kind: {kind}` and `apiVersion: {right}`?"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web, annotations: {note: a – b}}
spec:
  selector: {app: web}
  ports:
  - port: 80
";

    #[test]
    fn a_refusal_gets_its_place_and_remedy() {
        let port = "spec.ports[0].port";
        let target = "spec.ports[0].targetPort";
        let cases = [
            ("80", "'80'", 400, "", "line 7: spec.ports[0].port must be a number, but is quoted"),
            ("80", "'80'", 422, "patch", "line 7: spec.ports[0].port must be a number"),
            ("port: 80", "targetPort: '80'", 422, target, "line 7: spec.ports[0].targetPort must"),
            ("a – b", "1", 400, "", "line 3: metadata.annotations.note must be text"),
            ("port:", "prot:", 400, "", "line 7: spec.ports[0].prot is an unknown field"),
            ("p: web", "p: “web”", 422, "spec.selector", "line 5: app has a typographic quote"),
            ("  ports", "\u{a0} ports", 400, "", "line 6, column 1: found a no-break space"),
            ("80", "0", 422, port, ""),
            ("80", "'80'", 403, "", ""),
        ];
        for (from, to, code, field, expected) in cases {
            let text = SERVICE.replace(from, to);
            let status = json!({"status": "Failure", "message": "no prot", "code": code,
                "details": {"causes": [{"field": field}]}});
            let error = kube::Error::Api(Box::new(serde_json::from_value(status).unwrap()));
            let message = errors::format_without_error_prefix(
                &ManifestText::new("f", &text)
                    .origin(0, 0)
                    .add_manifest_hint_to_error(error.into()),
            );
            let advice = message.strip_prefix("Error from server: no prot").unwrap();
            let advice = advice.trim_start_matches("; f: ");
            assert!(advice.starts_with(expected), "{message}");
            assert_eq!(advice.is_empty(), expected.is_empty(), "{message}");
        }
    }

    #[test]
    fn a_guess_does_not_bury_another_cause() {
        let error =
            add_yaml_hint_to_error("newName:\n  localhost:5000/a", anyhow!("a.yaml is missing"));
        assert!(error.to_string().starts_with("a.yaml is missing"), "{error}");

        let field = "metadata.annotations[note]";
        for (reason, is_blamed) in [("FieldValueInvalid", true), ("FieldValueTooLong", false)] {
            let status = json!({"details": {"causes": [{"field": field, "reason": reason}]}});
            let status = serde_json::from_value(status).unwrap();
            let written = Written::first(SERVICE).unwrap();
            assert_eq!(
                find_cause_of_rejection(&written, &written.value(), &status).is_some(),
                is_blamed
            );
        }
    }

    #[test]
    fn an_unknown_kind_gets_a_suggestion() {
        let served = [("v1", "Service"), ("apps/v1", "Deployment")];
        let served = served.map(|(version, kind)| Kind::built_in(version, kind).unwrap());
        let cases = [
            ("apps/v1", "deployment", "mean `kind: Deployment`?"),
            ("apps/v1", "Deplyoment", "mean `kind: Deployment`?"),
            ("v1", "svc", "mean `kind: Service`?"),
            ("v1", "Deployment", "mean `apiVersion: apps/v1`?"),
            ("app/v1", "deployments", "mean `kind: Deployment` and `apiVersion: apps/v1`?"),
            ("serving.knative.dev/v1", "Service", "CustomResourceDefinition"),
            ("v1", "Widget", "api-resources"),
        ];
        for (version, kind, expected) in cases {
            let (_, advice) =
                suggest_known_kind(&json!({"apiVersion": version, "kind": kind}), &served);
            assert!(advice.contains(expected), "{kind}: {advice}");
        }
    }
}
