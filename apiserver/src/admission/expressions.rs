//! Compiles and evaluates the CEL expressions of webhooks and admission policies. Also provides the
//! data of a request to these expressions.
//!
//! The evaluator is in the crate `skiff-cel`. The variables and functions that expressions can use
//! are in `skiff_api::expressions`.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{Data, Scope};
use skiff_api::expressions::authorizer::{Access, Authorizer, Verdict};
use skiff_cel::{Env, Fault, Program};

use super::{Attributes, review};
use crate::authn::service_account_user;
use crate::authz::{self, Decision, policy_cache::PolicyCache};
use crate::error::ApiError;
use crate::request::user::UserInfo;

/// A CEL expression: its source text, and either the compiled program or the compilation error.
#[derive(Debug)]
pub(super) struct Expression {
    pub(super) source: String,
    program: Result<Program, String>,
}

/// The reason why a CEL expression, a match condition or a policy could not be evaluated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EvaluationError {
    /// A single CEL expression could not be compiled or evaluated. The other expressions of the
    /// same policy or webhook can still be evaluated.
    #[error("{0}")]
    Expression(String),
    /// The cost budget that the expressions share is used up.
    #[error("{}", Fault::OutOfBudget)]
    Budget,
    /// The patch that a mutating policy produced cannot be applied to the object.
    #[error("error applying patch: {0}")]
    Patch(String),
    /// The object cannot be converted to the API version that the expression needs, or cannot be
    /// converted back.
    #[error(transparent)]
    Object(#[from] ApiError),
}

impl Expression {
    /// Compiles the CEL expression `source`.
    ///
    /// A compilation error is kept and reported when the expression is evaluated. Validation
    /// rejects most such errors when a policy or webhook is written. But a stored object may still
    /// contain an invalid expression.
    pub(super) fn compile(env: &Env, source: &str) -> Self {
        let program = env.compile(source).map_err(|error| format!("compilation error: {error}"));
        Self { source: source.to_owned(), program }
    }

    pub(super) fn evaluate_cel<'a>(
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

/// The data of a request that CEL expressions can read. The objects are in the API version that the
/// webhook or policy has requested.
pub(super) struct ExpressionInput {
    pub(super) object: Option<Value>,
    old: Option<Value>,
    request: Value,
    authorizer: CelAuthorizer,
    access: Access,
}

impl ExpressionInput {
    /// Collects the values that CEL expressions can read about `request`: the new and the old
    /// object, the request's attributes and the user's permissions. `object` is the new object,
    /// already converted to `version`, or `None` for a deletion.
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
        let authorizer = CelAuthorizer {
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

    /// Returns the values of the CEL variables that all expressions may read.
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

/// Implements the CEL variable `authorizer`. An expression uses it to check the permissions of the
/// request's user or of a ServiceAccount.
#[derive(Clone)]
struct CelAuthorizer {
    cache: Arc<PolicyCache>,
    user: Arc<UserInfo>,
}

impl fmt::Debug for CelAuthorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Permissions").field(&self.user.name).finish()
    }
}

impl Authorizer for CelAuthorizer {
    fn decide(&self, access: &Access) -> Verdict {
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
        match self.cache.decide(&attributes) {
            Decision::Allow(reason) => Verdict { is_allowed: true, reason },
            Decision::Deny(reason) => Verdict { is_allowed: false, reason },
        }
    }
}
