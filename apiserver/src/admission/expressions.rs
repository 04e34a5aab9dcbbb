//! CEL expressions of webhooks and admission policies, and what they see of a request.
//!
//! The evaluator is in `skiff-cel`, the variables and functions in
//! `skiff_api::expressions`.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{Data, Scope};
use skiff_api::expressions::authorizer::{Access, Authorizer};
use skiff_cel::{Env, Fault, Program};

use super::{Attributes, review};
use crate::authn::service_account_user;
use crate::authz::{self, Decision, policy_cache::PolicyCache};
use crate::error::ApiError;
use crate::request::user::UserInfo;

/// An expression with its program, or the reason why it has none.
#[derive(Debug)]
pub(super) struct Expression {
    pub(super) source: String,
    program: Result<Program, String>,
}

/// The reason why an expression, or the policy or condition around it, has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EvaluationError {
    /// Only this expression failed.
    #[error("{0}")]
    Expression(String),
    /// The budget of all expressions is used up.
    #[error("{}", Fault::OutOfBudget)]
    Budget,
    /// The policy's parameters cannot be found.
    #[error("{0}")]
    Params(String),
    #[error("error applying patch: {0}")]
    Patch(String),
    /// The object cannot be converted for the expression, or back.
    #[error(transparent)]
    Object(#[from] ApiError),
}

impl Expression {
    /// Compiles a text in JSON. Validation has refused most errors when the object was
    /// written, but not in objects that an older version wrote.
    pub(super) fn compile(env: &Env, source: &Value) -> Self {
        let source = source.as_str().unwrap_or_default().to_owned();
        let program = env.compile(&source).map_err(|error| format!("compilation error: {error}"));
        Self { source, program }
    }

    pub(super) fn evaluate<'a>(
        &'a self,
        scope: &Scope<'a>,
    ) -> Result<skiff_cel::Value<'a>, EvaluationError> {
        let program =
            self.program.as_ref().map_err(|why| EvaluationError::Expression(why.clone()))?;
        scope.evaluate(program).map_err(|fault| match fault {
            Fault::OutOfBudget => EvaluationError::Budget,
            fault => {
                let source = &self.source;
                EvaluationError::Expression(format!(
                    "expression '{source}' resulted in error: {fault}"
                ))
            }
        })
    }
}

/// A request in the version that a webhook or policy asks for.
pub(super) struct ExpressionInput {
    pub(super) object: Option<Value>,
    old: Option<Value>,
    request: Value,
    authorizer: Permissions,
    access: Access,
}

impl ExpressionInput {
    /// `object` is the new object as it is shown; for a deletion there is none.
    pub(super) fn new(
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<Value>,
    ) -> Result<Self, ApiError> {
        let old =
            request.old.map(|old| review::object_for_review(request, version, old)).transpose()?;
        let info = request.info;
        let access = Access {
            group: info.api_group.clone(),
            resource: info.resource.clone(),
            subresource: info.subresource.clone(),
            namespace: info.namespace.clone(),
            name: info.name.clone(),
            ..Access::default()
        };
        let authorizer = Permissions {
            cache: Arc::clone(request.policy_cache),
            user: Arc::new(request.user.clone()),
        };
        Ok(Self {
            object,
            old,
            request: review::admission_request(request, version),
            authorizer,
            access,
        })
    }

    /// The variables that all expressions may read.
    pub(super) fn cel_data(&self) -> Data<'_> {
        Data {
            object: self.object.as_ref(),
            old_object: self.old.as_ref(),
            request: Some(&self.request),
            authorizer: Some((Rc::new(self.authorizer.clone()), self.access.clone())),
            ..Data::default()
        }
    }
}

/// The variable `authorizer`: permissions of the request's user and of service accounts.
#[derive(Clone)]
struct Permissions {
    cache: Arc<PolicyCache>,
    user: Arc<UserInfo>,
}

impl fmt::Debug for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Permissions").field(&self.user.name).finish()
    }
}

impl Authorizer for Permissions {
    fn decide(&self, access: &Access) -> Result<(bool, String), String> {
        let account = access.service_account.as_ref();
        let account = account.map(|(namespace, name)| service_account_user(namespace, name, ""));
        let attributes = authz::Attributes {
            user: account.as_ref().unwrap_or(&self.user),
            verb: &access.verb,
            group: &access.group,
            version: "*",
            resource: &access.resource,
            subresource: &access.subresource,
            namespace: &access.namespace,
            name: &access.name,
            node: access.field_selector.strip_prefix("spec.nodeName=").unwrap_or_default(),
            path: &access.path,
            resource_request: access.path.is_empty(),
        };
        Ok(match self.cache.decide(&attributes) {
            Decision::Allow(why) => (true, why),
            Decision::Deny(why) => (false, why),
        })
    }
}
