//! The audit policy (`audit.k8s.io/v1`): selects the level of detail for each
//! request. The first matching rule decides; requests that match no rule are not
//! logged.

use serde::Deserialize;

use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// The amount of detail that the audit log records about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(crate) enum Level {
    /// The request is not logged.
    None,
    /// The log records the user, the verb, the object's name and the result, but no bodies.
    Metadata,
    /// The log records the same as with `Metadata`, and also the object in the request body.
    Request,
    /// The log records the same as with `Request`, and also the object in the response body.
    RequestResponse,
}

impl Level {
    /// Returns the level's name, as it is written in audit policies and audit events.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Metadata => "Metadata",
            Self::Request => "Request",
            Self::RequestResponse => "RequestResponse",
        }
    }
}

/// A point in the processing of a request at which an audit event can be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum Stage {
    /// The stage at which the API server has received the request, but has not started to handle
    /// it.
    RequestReceived,
    /// The response headers of a watch or stream have been sent, but the body has not.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The request caused a panic.
    Panic,
}

impl Stage {
    /// Returns the stage's name, as it is written in audit policies and audit events.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

/// The contents of an audit policy file.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Policy {
    api_version: String,
    kind: String,
    #[serde(default)]
    #[allow(dead_code, reason = "allowed in the file, but unused")]
    metadata: serde_json::Value,
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

/// One rule of an audit policy. It selects requests, and sets the level at which they are logged.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<Resources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

/// The resources of one API group that an audit rule applies to.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// The audit settings that the policy selects for one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decision {
    /// The amount of detail that is logged about the request.
    pub level: Level,
    /// No audit event is written for these stages.
    pub omit_stages: Vec<Stage>,
    /// Whether `managedFields` are left out of objects.
    pub omit_managed_fields: bool,
}

/// The reason why the text of an audit policy cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The text is not YAML, or has an unknown field or a field of the wrong type.
    #[error(transparent)]
    Yaml(#[from] skiff_text::yaml::Error),
    /// The text describes another kind of object.
    #[error("the file contains a {kind} of {api_version}, not a Policy of audit.k8s.io/v1")]
    OtherKind {
        /// The `kind` in the text.
        kind: String,
        /// The `apiVersion` in the text.
        api_version: String,
    },
    /// The list of rules is empty.
    #[error("the policy has no rules")]
    NoRules,
    /// The rule with this index selects both resources and non-resource URLs.
    #[error("rule {0} cannot apply to both resources and non-resource URLs")]
    MixedRule(usize),
}

impl Policy {
    /// Reads and validates a policy.
    pub(crate) fn parse(text: &str) -> Result<Self, PolicyError> {
        let file = skiff_text::yaml::read_settings(text)?;
        let policy = Self::deserialize(&file)?;
        if policy.api_version != "audit.k8s.io/v1" || policy.kind != "Policy" {
            let Self { kind, api_version, .. } = policy;
            return Err(PolicyError::OtherKind { kind, api_version });
        }
        if policy.rules.is_empty() {
            return Err(PolicyError::NoRules);
        }
        for (index, rule) in policy.rules.iter().enumerate() {
            let applies_to_resources = !rule.resources.is_empty() || !rule.namespaces.is_empty();
            if applies_to_resources && !rule.non_resource_urls.is_empty() {
                return Err(PolicyError::MixedRule(index));
            }
        }
        Ok(policy)
    }

    /// Returns the audit settings of the first rule that matches the request. If no rule matches,
    /// the level is `None`.
    pub(crate) fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Decision {
        match self.rules.iter().find(|rule| rule.matches(user, info)) {
            None => Decision {
                level: Level::None,
                omit_stages: self.omit_stages.clone(),
                omit_managed_fields: self.omit_managed_fields,
            },
            Some(rule) => Decision {
                level: rule.level,
                omit_stages: [self.omit_stages.as_slice(), &rule.omit_stages].concat(),
                omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
            },
        }
    }
}

impl Rule {
    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        // An empty list in a rule matches every value.
        let list_matches =
            |list: &[String], text: &str| list.is_empty() || list.iter().any(|item| item == text);
        let groups = &self.user_groups;
        let user_matches = list_matches(&self.users, &user.name)
            && (groups.is_empty() || groups.iter().any(|group| user.in_group(group)));
        if !user_matches || !list_matches(&self.verbs, info.verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return info.is_resource_request
                && list_matches(&self.namespaces, &info.namespace)
                && (self.resources.is_empty()
                    || self.resources.iter().any(|resources| resources.matches(info)));
        }
        if !self.non_resource_urls.is_empty() {
            return !info.is_resource_request
                && self.non_resource_urls.iter().any(|pattern| match pattern.strip_suffix('*') {
                    Some(prefix) => info.path.starts_with(prefix),
                    None => info.path == *pattern,
                });
        }
        true
    }
}

impl Resources {
    fn matches(&self, info: &RequestInfo) -> bool {
        if self.group != info.api_group {
            return false;
        }
        if self.resources.is_empty() {
            return true;
        }
        let name_matches =
            self.resource_names.is_empty() || self.resource_names.contains(&info.name);
        let resource = info.resource.as_str();
        let subresource = info.subresource.as_str();
        name_matches
            && self.resources.iter().any(|pattern| match pattern.split_once('/') {
                None => pattern == "*" || pattern == resource && subresource.is_empty(),
                Some(("*", sub)) => !subresource.is_empty() && sub == subresource,
                Some((rule_resource, "*")) => rule_resource == resource,
                Some((rule_resource, sub)) => rule_resource == resource && sub == subresource,
            })
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  users: ["system:kube-proxy"]
  verbs: ["watch"]
  resources: [{group: "", resources: ["endpoints", "services"]}]
- level: None
  nonResourceURLs: ["/healthz*", "/version"]
- level: Metadata
  resources: [{group: "", resources: ["secrets", "configmaps"]}]
- level: Request
  userGroups: ["dev"]
  resources: [{group: "", resources: ["pods/log", "*/status"]}, {group: "apps"}]
  omitStages: [ResponseStarted]
- level: RequestResponse
  namespaces: ["prod"]
  omitManagedFields: true
- level: None
  namespaces: [""]
- level: Metadata
"#;

    #[test]
    fn the_first_matching_rule_decides() {
        let policy = Policy::parse(POLICY).unwrap();
        let dev = UserInfo::new("jane", ["dev"]);
        let proxy = UserInfo::new("system:kube-proxy", []);
        let cases = [
            (&proxy, "/api/v1/services?watch=1", Level::None),
            (&proxy, "/api/v1/services", Level::None),
            (&proxy, "/api/v1/namespaces/prod/services", Level::RequestResponse),
            (&dev, "/healthz/ping", Level::None),
            (&dev, "/version", Level::None),
            (&dev, "/versions", Level::Metadata),
            (&dev, "/api/v1/namespaces/prod/secrets/x", Level::Metadata),
            (&dev, "/api/v1/namespaces/a/pods/x/log", Level::Request),
            (&dev, "/api/v1/namespaces/a/pods/x/status", Level::Request),
            (&dev, "/api/v1/namespaces/a/pods/x", Level::Metadata),
            (&dev, "/apis/apps/v1/namespaces/prod/deployments", Level::Request),
            (&dev, "/api/v1/namespaces/prod/pods", Level::RequestResponse),
            (&dev, "/api/v1/nodes", Level::None),
        ];
        for (user, uri, level) in cases {
            let info = RequestInfo::parse(&Method::GET, &uri.parse().unwrap());
            assert_eq!(policy.decide(user, &info).level, level, "{} {uri}", user.name);
        }
        let decide = |uri: &str| {
            policy.decide(&dev, &RequestInfo::parse(&Method::GET, &uri.parse().unwrap()))
        };
        let log = decide("/api/v1/namespaces/a/pods/x/log");
        assert_eq!(log.omit_stages, [Stage::RequestReceived, Stage::ResponseStarted]);
        assert!(!log.omit_managed_fields);
        assert!(decide("/api/v1/namespaces/prod/pods").omit_managed_fields);
    }

    #[test]
    fn names_need_no_quotes() {
        let rule = "{level: None, namespaces: [no, 0440], users: ~, omitManagedFields: yes}";
        let text = format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{rule}]");
        let rule = &Policy::parse(&text).unwrap().rules[0];
        assert_eq!(rule.namespaces, ["no", "0440"]);
        assert_eq!(rule.omit_managed_fields, Some(true));
    }

    #[test]
    fn an_empty_item_is_an_object_and_a_list_is_none() {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n";
        assert!(Policy::parse(&format!("{head}  resources:\n  - # group: ''\n")).is_ok());
        assert!(Policy::parse(&format!("{head}  resources:\n  - [secrets]\n")).is_err());
    }

    #[test]
    fn invalid_policies_are_refused() {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\n";
        let cases = [
            String::new(),
            "kind: Policy\nrules: [{level: None}]".to_owned(),
            "apiVersion: audit.k8s.io/v1\nkind: Event\nrules: [{level: None}]".to_owned(),
            format!("{head}rules: []"),
            format!("{head}rules: [{{level: All}}]"),
            format!("{head}rules: [{{}}]"),
            format!("{head}rules: [{{level: None, user: [x]}}]"),
            format!("{head}rules: [{{level: None, omitStages: [Later]}}]"),
            format!("{head}rules: [{{level: None, namespaces: [a], nonResourceURLs: [/x]}}]"),
        ];
        for text in cases {
            assert!(Policy::parse(&text).is_err(), "{text}");
        }
    }
}
