//! Evaluates the `matchConditions` of webhooks and admission policies.
//!
//! Match conditions are CEL expressions. After the rules of a webhook or policy have matched a
//! request, the conditions decide whether the webhook or policy really applies.

use k8s_openapi::api::admissionregistration::v1::MatchCondition;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_cel::MATCH_CONDITIONS_LIMIT;

use super::expressions::{EvaluationError, Expression, ExpressionInput};
use super::{Attributes, review};

/// The compiled `matchConditions` of a webhook or an admission policy.
#[derive(Debug, Default)]
pub(crate) struct MatchConditions(Vec<Expression>);

impl MatchConditions {
    /// Compiles the field `matchConditions`. `declared` says whether the expressions may read the
    /// parameters of their policy. They can never read its variables.
    pub(crate) fn compile(conditions: &[MatchCondition], declared: &Options) -> Self {
        if conditions.is_empty() {
            return Self::default();
        }
        let options = Options { params: declared.params, authorizer: true, ..Options::default() };
        let env = admission::env(&options);
        let compile = |condition: &MatchCondition| Expression::compile(&env, &condition.expression);
        Self(conditions.iter().map(compile).collect())
    }

    /// Whether all conditions are true for a request. The conditions see the request's objects in
    /// the API version `version`. `object` is the new object, or `None` for a deletion.
    pub(crate) fn matches(
        &self,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
    ) -> Result<bool, EvaluationError> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let shown =
            object.map(|object| review::object_for_review(request, version, object)).transpose()?;
        let input = ExpressionInput::new(request, version, shown)?;
        self.evaluate(input.cel_data())
    }

    /// Returns whether all conditions are true. If any condition is false, the result is
    /// `Ok(false)`, even if other conditions have failed with an error.
    pub(super) fn evaluate(&self, data: Data<'_>) -> Result<bool, EvaluationError> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let scope = Scope::new(data, MATCH_CONDITIONS_LIMIT);
        let mut errors = Vec::new();
        for condition in &self.0 {
            match condition.evaluate_cel(&scope) {
                Ok(skiff_cel::Value::Bool(false)) => return Ok(false),
                Ok(_) => {}
                Err(EvaluationError::Expression(error)) => errors.push(error),
                Err(failure) => return Err(failure),
            }
        }
        match errors.as_slice() {
            [] => Ok(true),
            [error] => Err(EvaluationError::Expression(error.clone())),
            errors => Err(EvaluationError::Expression(format!("[{}]", errors.join(", ")))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_false_condition_decides() {
        let object = json!({"metadata": {"name": "web"}});
        let cases = [
            (vec![], Ok(true)),
            (vec!["object.metadata.name == 'web'", "oldObject == null"], Ok(true)),
            (vec!["object.a == 1", "object.metadata.name != 'web'"], Ok(false)),
            (vec!["object.a"], Err("expression 'object.a' resulted in error: no such key: a")),
            (
                vec!["object.a", "true", "object.b"],
                Err("[expression 'object.a' resulted in error: no such key: a, \
                     expression 'object.b' resulted in error: no such key: b]"),
            ),
        ];
        for (sources, expected) in cases {
            let condition = |source: &&str| MatchCondition {
                name: "c".to_owned(),
                expression: (*source).to_owned(),
            };
            let list = Vec::from_iter(sources.iter().map(condition));
            let conditions = MatchConditions::compile(&list, &Options::default());
            let result = conditions.evaluate(Data { object: Some(&object), ..Data::default() });
            assert_eq!(
                result.map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{sources:?}"
            );
        }
    }
}
