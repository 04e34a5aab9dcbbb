//! Variables of admission policies and match conditions.

use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use serde_json::Value as Json;
use skiff_cel::{ANY, Budget, Env, Fault, Program, Type, Value};

use super::authorizer::{self, Access, Authorizer};

/// Variables that an expression may read beside the objects and the request.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Type of `object` and `oldObject`, if they are known.
    pub object: Option<Type>,
    /// `params`
    pub params: bool,
    /// `authorizer` and `authorizer.requestResource`
    pub authorizer: bool,
    /// `Object{}` and `JSONPatch{}`
    pub messages: bool,
    /// `variables`, with the types of those declared so far, by name.
    pub variables: Vec<(String, Type)>,
}

impl Options {
    /// Compiles the expression of a variable, and declares it for those that follow.
    pub fn declare(&mut self, name: &str, expression: &str) -> Result<Program, String> {
        // The list is lent, as a copy for each variable would take quadratic time.
        let earlier_variables = Arc::new(std::mem::take(&mut self.variables));
        let options = Options { authorizer: true, ..self.clone() };
        let compile = |source: &str| {
            env_with_variables(&options, Type::Record(earlier_variables.clone())).compile(source)
        };
        let mut compiled = compile(expression);
        if Arc::strong_count(&earlier_variables) > 1 {
            // The type contains `variables` itself, so it would nest with each such variable.
            compiled = compile(&format!("dyn({expression}\n)"));
        }
        self.variables = Arc::unwrap_or_clone(earlier_variables);
        let ty = compiled.as_ref().map_or(Type::Dyn, |program| program.ty().clone());
        match self.variables.binary_search_by(|(declared, _)| declared.as_str().cmp(name)) {
            Ok(index) => self.variables[index].1 = ty,
            Err(index) => self.variables.insert(index, (name.to_owned(), ty)),
        }
        compiled.map_err(|err| format!("compilation failed: {err}"))
    }
}

/// Variables in the order of [`Scope`]'s inputs. Those that an expression may not read have
/// a name that cannot be written.
const VARIABLE_NAMES: [&str; 8] = [
    "object",
    "oldObject",
    "request",
    "namespaceObject",
    "params",
    "authorizer",
    "authorizer.requestResource",
    "variables",
];

/// The environment of an expression in a policy or a match condition.
pub fn env(options: &Options) -> Env {
    env_with_variables(options, Type::Record(Arc::new(options.variables.clone())))
}

fn env_with_variables(options: &Options, variables: Type) -> Env {
    let object = options.object.clone().unwrap_or(Type::Dyn);
    let types = [
        Some(object.clone()),
        Some(object),
        Some(REQUEST_TYPE.clone()),
        Some(NAMESPACE_TYPE.clone()),
        options.params.then_some(Type::Dyn),
        options.authorizer.then_some(authorizer::TYPE),
        options.authorizer.then_some(authorizer::RESOURCE_TYPE),
        Some(variables),
    ];
    let mut env = super::env().with_library(authorizer::FUNCTIONS);
    for (name, ty) in VARIABLE_NAMES.into_iter().zip(types) {
        env = match ty {
            Some(ty) => env.with_variable(name, ty),
            None => env.with_variable("", Type::Dyn),
        };
    }
    if options.messages { env.with_messages() } else { env }
}

fn record_type(fields: &[(&str, Type)]) -> Type {
    Type::Record(Arc::new(fields.iter().map(|(name, ty)| ((*name).into(), ty.clone())).collect()))
}

/// The `AdmissionRequest` without uid and objects.
static REQUEST_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let text = Type::Text;
    let texts = Type::list(Type::Text);
    let kind =
        record_type(&[("group", text.clone()), ("version", text.clone()), ("kind", text.clone())]);
    let resource = record_type(&[
        ("group", text.clone()),
        ("version", text.clone()),
        ("resource", text.clone()),
    ]);
    let user = record_type(&[
        ("username", text.clone()),
        ("uid", text.clone()),
        ("groups", texts.clone()),
        ("extra", Type::map(Type::Text, texts)),
    ]);
    record_type(&[
        ("kind", kind.clone()),
        ("resource", resource.clone()),
        ("subResource", text.clone()),
        ("requestKind", kind),
        ("requestResource", resource),
        ("requestSubResource", text.clone()),
        ("name", text.clone()),
        ("namespace", text.clone()),
        ("operation", text),
        ("userInfo", user),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ])
});

/// A namespace without managed fields and owners.
static NAMESPACE_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let text = Type::Text;
    let texts = || Type::list(Type::Text);
    let map = || Type::map(Type::Text, Type::Text);
    let metadata = record_type(&[
        ("name", text.clone()),
        ("generateName", text.clone()),
        ("namespace", text.clone()),
        ("labels", map()),
        ("annotations", map()),
        ("UID", text.clone()),
        ("creationTimestamp", Type::Dyn),
        ("deletionGracePeriodSeconds", Type::Int),
        ("deletionTimestamp", Type::Dyn),
        ("generation", Type::Int),
        ("resourceVersion", text.clone()),
        ("finalizers", texts()),
    ]);
    let condition = record_type(&[
        ("status", text.clone()),
        ("type", text.clone()),
        ("lastTransitionTime", Type::Dyn),
        ("message", text.clone()),
        ("reason", text.clone()),
    ]);
    let status = record_type(&[("conditions", Type::list(condition)), ("phase", text)]);
    record_type(&[
        ("metadata", metadata),
        ("spec", record_type(&[("finalizers", texts())])),
        ("status", status),
    ])
});

/// Data for the expressions of one policy and one request.
#[derive(Debug, Clone, Default)]
pub struct Data<'a> {
    /// The new object; for a deletion there is none.
    pub object: Option<&'a Json>,
    /// The stored object; for a creation there is none.
    pub old_object: Option<&'a Json>,
    /// The `AdmissionRequest` without its objects.
    pub request: Option<&'a Json>,
    /// The namespace of the object, if it has one.
    pub namespace: Option<&'a Json>,
    /// The parameters of the policy.
    pub params: Option<&'a Json>,
    /// Decides on access, and the access that is the request itself.
    pub authorizer: Option<(Rc<dyn Authorizer>, Access)>,
    /// Expressions behind `variables`, by name.
    pub variables: &'a [(String, Result<Program, String>)],
}

/// Values and remaining cost while the expressions of a policy are evaluated.
pub struct Scope<'a>(Rc<skiff_cel::Scope<'a>>);

impl<'a> Scope<'a> {
    /// A scope whose expressions may cost as much as `limit` together.
    pub fn new(data: Data<'a>, limit: u64) -> Scope<'a> {
        let json =
            |json: Option<&'a Json>| json.map_or(Value::Null, |json| Value::json(json, &ANY));
        let (authorizer_value, request_resource) = match &data.authorizer {
            Some((authorizer, access)) => (
                authorizer::value(authorizer),
                authorizer::request_resource(authorizer, access.clone()),
            ),
            None => (Value::Null, Value::Null),
        };
        let inputs = vec![
            json(data.object),
            json(data.old_object),
            json(data.request),
            json(data.namespace),
            json(data.params),
            authorizer_value,
            request_resource,
        ];
        Scope(skiff_cel::Scope::new(inputs, data.variables, Budget::new(limit)))
    }

    /// Evaluates an expression that was compiled in the environment of [`env()`].
    pub fn evaluate(&self, program: &'a Program) -> Result<Value<'a>, Fault> {
        // Variables that the expression reads are paid from the same budget.
        match self.0.evaluate(program) {
            Ok(_) if self.0.budget().left() == 0 => Err(Fault::OutOfBudget),
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_do_not_grow_along_a_chain_of_variables() {
        for next in ["[$]", "{$: $}", "[variables]", "variables // all"] {
            let mut options = Options::default();
            options.declare("v0", "1").unwrap();
            for index in 1..1_000 {
                let source = next.replace('$', &format!("variables.v{}", index - 1));
                let ty = options.declare(&format!("v{index}"), &source).unwrap().ty().to_string();
                assert!(ty.len() < 1_000 && !ty.contains("object"), "{next}");
            }
        }
    }

    #[test]
    fn variables_have_all_functions() {
        let mut options = Options::default();
        options.declare("may", "authorizer.path('/').check('get').allowed()").unwrap();
        let sign = options.declare("sign", "sign(quantity('-1'))").unwrap();
        assert!(matches!(Scope::new(Data::default(), 100).evaluate(&sign), Ok(Value::Int(-1))));
    }
}
