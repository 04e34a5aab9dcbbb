//! Declares and provides the CEL variables of admission policies and match conditions.

use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use serde_json::Value as Json;
use skiff_cel::{ANY, Budget, CompileError, Env, Fault, Program, Type, Value};

use super::authorizer::{self, Access, Authorizer};

/// Settings for compiling a CEL expression that runs during admission. Every such expression can
/// read the objects and the request. These settings enable more variables, such as `params` and
/// `authorizer`.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The type of the variables `object` and `oldObject`, or `None` if the type is unknown.
    pub object: Option<Type>,
    /// Whether the expression may read the variable `params`.
    pub params: bool,
    /// Whether the expression may use `authorizer` and `authorizer.requestResource`.
    pub authorizer: bool,
    /// Whether the expression may construct values with `Object{}` and `JSONPatch{}`.
    pub messages: bool,
    /// The names and types of the policy's `variables` that are declared so far, sorted by name.
    pub variables: Vec<(String, Type)>,
}

impl Options {
    /// Compiles the expression of a policy variable, and declares the variable so that later
    /// expressions can read it.
    pub fn declare(&mut self, name: &str, expression: &str) -> Result<Program, CompileError> {
        // Move the list into an `Arc` temporarily. Copying it for each variable would take
        // quadratic time.
        let earlier_variables = Arc::new(std::mem::take(&mut self.variables));
        let options = Options { authorizer: true, ..self.clone() };
        let compile = |source: &str| {
            env_with_variables(&options, Type::Record(earlier_variables.clone())).compile(source)
        };
        let mut compiled = compile(expression);
        if Arc::strong_count(&earlier_variables) > 1 {
            // The expression's type contains the type of the whole `variables` record, as for the
            // expression `[variables]`. A series of such variables would create ever more deeply
            // nested types. To prevent this, compile the expression again inside `dyn(...)`, which
            // hides its type.
            compiled = compile(&format!("dyn({expression}\n)"));
        }
        self.variables = Arc::unwrap_or_clone(earlier_variables);
        let ty = compiled.as_ref().map_or(Type::Dyn, |program| program.ty().clone());
        match self.variables.binary_search_by(|(declared, _)| declared.as_str().cmp(name)) {
            Ok(index) => self.variables[index].1 = ty,
            Err(index) => self.variables.insert(index, (name.to_owned(), ty)),
        }
        compiled
    }
}

/// The names of the CEL variables, in the order in which [`Scope`] provides their values. A
/// variable that an expression may not read keeps its position, but is declared with an empty name.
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

/// Returns the CEL environment for an expression in an admission policy or a match condition.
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

fn cel_record_type(fields: &[(&str, Type)]) -> Type {
    Type::Record(Arc::new(fields.iter().map(|(name, ty)| ((*name).into(), ty.clone())).collect()))
}

/// The CEL type of the variable `request`: an `AdmissionRequest` without its UID and objects.
static REQUEST_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let text = Type::Text;
    let texts = Type::list(Type::Text);
    let kind = cel_record_type(&[
        ("group", text.clone()),
        ("version", text.clone()),
        ("kind", text.clone()),
    ]);
    let resource = cel_record_type(&[
        ("group", text.clone()),
        ("version", text.clone()),
        ("resource", text.clone()),
    ]);
    let user = cel_record_type(&[
        ("username", text.clone()),
        ("uid", text.clone()),
        ("groups", texts.clone()),
        ("extra", Type::map(Type::Text, texts)),
    ]);
    cel_record_type(&[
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

/// The CEL type of the variable `namespaceObject`: a Namespace without `managedFields` and
/// `ownerReferences`.
static NAMESPACE_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let text = Type::Text;
    let texts = || Type::list(Type::Text);
    let map = || Type::map(Type::Text, Type::Text);
    let metadata = cel_record_type(&[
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
    let condition = cel_record_type(&[
        ("status", text.clone()),
        ("type", text.clone()),
        ("lastTransitionTime", Type::Dyn),
        ("message", text.clone()),
        ("reason", text.clone()),
    ]);
    let status = cel_record_type(&[("conditions", Type::list(condition)), ("phase", text)]);
    cel_record_type(&[
        ("metadata", metadata),
        ("spec", cel_record_type(&[("finalizers", texts())])),
        ("status", status),
    ])
});

/// The values that the expressions of one admission policy can read for one request.
#[derive(Debug, Clone, Default)]
pub struct Data<'a> {
    /// The new object, or `None` for a delete request.
    pub object: Option<&'a Json>,
    /// The stored object, or `None` for a create request.
    pub old_object: Option<&'a Json>,
    /// The `AdmissionRequest` without its objects.
    pub request: Option<&'a Json>,
    /// The Namespace that contains the object, or `None` for a cluster-scoped object.
    pub namespace: Option<&'a Json>,
    /// The parameters of the policy.
    pub params: Option<&'a Json>,
    /// The values behind the CEL variable `authorizer`. The first value checks permissions. The
    /// second value describes the resource of the current request, for
    /// `authorizer.requestResource`.
    pub authorizer: Option<(Rc<dyn Authorizer>, Access)>,
    /// The name and the compiled expression of each of the policy's `variables`.
    pub variables: &'a [(String, Result<Program, CompileError>)],
}

/// The state while a policy's expressions are evaluated: the values of the variables and the
/// remaining cost budget.
pub struct Scope<'a>(Rc<skiff_cel::Scope<'a>>);

impl<'a> Scope<'a> {
    /// Prepares the evaluation of a policy's CEL expressions on the values in `data`. CEL assigns a
    /// cost to each operation. Evaluation fails when the total cost of all expressions reaches
    /// `limit`.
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
        // Evaluating this expression also evaluates the policy variables that it reads. Their cost
        // counts towards the same CEL cost limit. So if that limit was reached, fail even if the
        // expression has a result.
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
