//! CEL functions that let an admission expression check a user's permissions.
//!
//! An example is
//! `authorizer.group('apps').resource('deployments').check('create').allowed()`. Each call before `check` adds one detail to an [`Access`].

use std::fmt::Debug;
use std::rc::Rc;

use skiff_cel::{
    Fault, Function, Opaque, Overload, Run, Sig, Type, Value, authorization_check, global, method,
    selector,
};

use crate::validation::names;

/// Makes the authorization decisions that CEL expressions request.
pub trait Authorizer: Debug {
    /// Decides whether the access is allowed.
    fn decide(&self, access: &Access) -> Verdict;
}

/// The decision about an [`Access`]. It is also the CEL value that `check` returns.
#[derive(Debug, PartialEq)]
pub struct Verdict {
    /// Whether the access is allowed.
    pub is_allowed: bool,
    /// The reason for the decision.
    pub reason: String,
}

/// An action that needs an authorization decision. A CEL expression requests that decision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// The namespace and name of the ServiceAccount whose permissions are checked. If this is
    /// `None`, the permissions of the user who sent the request are checked.
    pub service_account: Option<(String, String)>,
    /// The URL path of a non-resource request, such as `/healthz`.
    pub path: String,
    /// The API group of the resource, such as `apps`.
    pub group: String,
    /// The plural name of the resource. It is empty for a non-resource request.
    pub resource: String,
    /// The subresource, such as `status`, or an empty string for the object itself.
    pub subresource: String,
    /// The namespace of the permission check. An empty string means the whole cluster.
    pub namespace: String,
    /// Name of the object.
    pub name: String,
    /// The field selector that restricts a request for several objects, such as `list`.
    pub field_selector: String,
    /// The label selector that restricts a request for several objects, such as `list`.
    pub label_selector: String,
    /// Verb, such as `create`.
    pub verb: String,
}

impl Access {
    /// Estimates how many bytes of memory a clone of this `Access` needs.
    fn estimated_bytes(&self) -> usize {
        let Access { path, group, resource, subresource, namespace, name, .. } = self;
        let names = [path, group, resource, subresource, namespace, name].map(String::len);
        300 + names.iter().sum::<usize>() + self.field_selector.len() + self.label_selector.len()
    }
}

const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
const DECISION: &str = "kubernetes.authorization.Decision";

/// Type of the variable `authorizer`.
pub(crate) const TYPE: Type = Type::Opaque(AUTHORIZER);
/// Type of the variable `authorizer.requestResource`.
pub(crate) const RESOURCE_TYPE: Type = Type::Opaque(RESOURCE_CHECK);

/// Wraps `authorizer` in a CEL value, which admission expressions read as the variable
/// `authorizer`.
pub fn value<'a>(authorizer: &Rc<dyn Authorizer>) -> Value<'a> {
    let access = Access::default();
    Value::opaque(AccessCheckBuilder { ty: AUTHORIZER, authorizer: Rc::clone(authorizer), access })
}

/// Returns the value of the CEL variable `authorizer.requestResource`.
pub(crate) fn request_resource<'a>(authorizer: &Rc<dyn Authorizer>, access: Access) -> Value<'a> {
    Value::opaque(AccessCheckBuilder {
        ty: RESOURCE_CHECK,
        authorizer: Rc::clone(authorizer),
        access,
    })
}

const RESOURCE_FIELD_OVERLOADS: &[Overload] =
    &[method(&[Sig::Opaque(RESOURCE_CHECK), Sig::Text], Sig::Opaque(RESOURCE_CHECK))];
const SELECTOR_OVERLOADS: &[Overload] =
    &[method(&[Sig::Opaque(RESOURCE_CHECK), Sig::Text], Sig::Opaque(RESOURCE_CHECK))
        .costs(selector)];

/// The CEL functions that build an authorization check and read its decision.
pub(crate) const FUNCTIONS: &[Function] = &[
    Function {
        name: "path",
        overloads: &[method(&[Sig::Opaque(AUTHORIZER), Sig::Text], Sig::Opaque(PATH_CHECK))],
        body: |run, args| {
            extend_access_check(run, args, AUTHORIZER, PATH_CHECK, |access, path| {
                access.path = path.to_owned();
                if path.trim().is_empty() {
                    Err(Fault::new("path must not be empty"))
                } else {
                    Ok(())
                }
            })
        },
    },
    Function {
        name: "group",
        overloads: &[method(&[Sig::Opaque(AUTHORIZER), Sig::Text], Sig::Opaque(GROUP_CHECK))],
        body: |run, args| {
            extend_access_check(run, args, AUTHORIZER, GROUP_CHECK, |access, group| {
                access.group = group.to_owned();
                Ok(())
            })
        },
    },
    Function {
        name: "serviceAccount",
        overloads: &[method(
            &[Sig::Opaque(AUTHORIZER), Sig::Text, Sig::Text],
            Sig::Opaque(AUTHORIZER),
        )],
        body: use_service_account,
    },
    Function {
        name: "resource",
        overloads: &[method(&[Sig::Opaque(GROUP_CHECK), Sig::Text], Sig::Opaque(RESOURCE_CHECK))],
        body: |run, args| {
            extend_access_check(run, args, GROUP_CHECK, RESOURCE_CHECK, |access, resource| {
                access.resource = resource.to_owned();
                if resource.trim().is_empty() {
                    Err(Fault::new("resource must not be empty"))
                } else {
                    Ok(())
                }
            })
        },
    },
    Function {
        name: "subresource",
        overloads: RESOURCE_FIELD_OVERLOADS,
        body: |run, args| set_authorization_attribute(run, args, |access| &mut access.subresource),
    },
    Function {
        name: "namespace",
        overloads: RESOURCE_FIELD_OVERLOADS,
        body: |run, args| set_authorization_attribute(run, args, |access| &mut access.namespace),
    },
    Function {
        name: "name",
        overloads: RESOURCE_FIELD_OVERLOADS,
        body: |run, args| set_authorization_attribute(run, args, |access| &mut access.name),
    },
    Function {
        name: "fieldSelector",
        overloads: SELECTOR_OVERLOADS,
        body: |run, args| {
            set_authorization_attribute(run, args, |access| &mut access.field_selector)
        },
    },
    Function {
        name: "labelSelector",
        overloads: SELECTOR_OVERLOADS,
        body: |run, args| {
            set_authorization_attribute(run, args, |access| &mut access.label_selector)
        },
    },
    Function {
        name: "check",
        overloads: &[
            method(&[Sig::Opaque(PATH_CHECK), Sig::Text], Sig::Opaque(DECISION))
                .costs(authorization_check),
            method(&[Sig::Opaque(RESOURCE_CHECK), Sig::Text], Sig::Opaque(DECISION))
                .costs(authorization_check),
        ],
        body: run_authorization_check,
    },
    Function {
        name: "allowed",
        overloads: &[method(&[Sig::Opaque(DECISION)], Sig::Bool)],
        body: |run, args| {
            let decision = decision_from_first_argument(run, args)?;
            Ok(Value::Bool(decision.is_allowed))
        },
    },
    Function {
        name: "reason",
        overloads: &[method(&[Sig::Opaque(DECISION)], Sig::Text)],
        body: |run, args| {
            let decision = decision_from_first_argument(run, args)?;
            Value::new_text(run, &decision.reason)
        },
    },
    // Skiff's authorizer reads only its cache and cannot fail, so a decision never has an error.
    Function {
        name: "errored",
        overloads: &[method(&[Sig::Opaque(DECISION)], Sig::Bool)],
        body: |run, args| {
            decision_from_first_argument(run, args)?;
            Ok(Value::Bool(false))
        },
    },
    Function {
        name: "error",
        overloads: &[method(&[Sig::Opaque(DECISION)], Sig::Text)],
        body: |run, args| {
            decision_from_first_argument(run, args)?;
            Value::new_text(run, "")
        },
    },
    // `jsonpatch.escapeKey` is unrelated to authorization. It is defined together with the
    // authorization functions because, like them, it is available only to admission expressions.
    Function {
        name: "jsonpatch.escapeKey",
        overloads: &[global(&[Sig::Text], Sig::Text)],
        body: |run, args| {
            let text = args.first().and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
            run.read(text, 1.0)?;
            run.allocate(text.len() * 2)?;
            Value::new_text(run, &text.replace('~', "~0").replace('/', "~1"))
        },
    },
];

/// A CEL value that describes an authorization check, such as `authorizer.group('apps')`. Each
/// method call returns a copy with one more detail of the access.
#[derive(Debug)]
struct AccessCheckBuilder {
    ty: &'static str,
    authorizer: Rc<dyn Authorizer>,
    access: Access,
}

impl Opaque for AccessCheckBuilder {
    fn type_name(&self) -> &'static str {
        self.ty
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast::<AccessCheckBuilder>().is_some_and(|other| other.access == self.access)
    }
}

impl Opaque for Verdict {
    fn type_name(&self) -> &'static str {
        DECISION
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast() == Some(self)
    }
}

/// Returns the receiver of a CEL method call. Fails unless its CEL type is `ty`.
fn receiver_of_type<'v>(args: &'v [Value<'_>], ty: &str) -> Result<&'v AccessCheckBuilder, Fault> {
    let check = args.first().and_then(Value::downcast::<AccessCheckBuilder>);
    check.filter(|check| check.ty == ty).ok_or(Fault::NoSuchOverload)
}

/// Implements a CEL method that sets one attribute of an authorization check, such as
/// `group('apps')`. The method must be called on a value of the CEL type `from`, and returns a
/// value of the type `to`. `change` stores the method's argument in a copy of the check's
/// [`Access`].
fn extend_access_check<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    from: &str,
    to: &'static str,
    change: fn(&mut Access, &str) -> Result<(), Fault>,
) -> Result<Value<'a>, Fault> {
    let check = receiver_of_type(args, from)?;
    let text = args.get(1).and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.charge(1)?;
    run.allocate(text.len() + check.access.estimated_bytes())?;
    let mut access = check.access.clone();
    change(&mut access, text)?;
    Ok(Value::opaque(AccessCheckBuilder {
        ty: to,
        authorizer: Rc::clone(&check.authorizer),
        access,
    }))
}

fn set_authorization_attribute<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    field: fn(&mut Access) -> &mut String,
) -> Result<Value<'a>, Fault> {
    let check = receiver_of_type(args, RESOURCE_CHECK)?;
    let text = args.get(1).and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.charge(1)?;
    run.allocate(text.len() + check.access.estimated_bytes())?;
    let mut access = check.access.clone();
    *field(&mut access) = text.to_owned();
    Ok(Value::opaque(AccessCheckBuilder {
        ty: RESOURCE_CHECK,
        authorizer: Rc::clone(&check.authorizer),
        access,
    }))
}

fn use_service_account<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let check = receiver_of_type(args, AUTHORIZER)?;
    let [_, namespace, name] = args else { return Err(Fault::NoSuchOverload) };
    let namespace = namespace.as_str().ok_or(Fault::NoSuchOverload)?;
    let name = name.as_str().ok_or(Fault::NoSuchOverload)?;
    run.charge(1)?;
    run.allocate(namespace.len() + name.len() + check.access.estimated_bytes())?;
    for (what, errors) in
        [("name", names::dns1123_subdomain(name)), ("namespace", names::dns1123_label(namespace))]
    {
        if !errors.is_empty() {
            return Err(Fault::new(format!("Invalid service account {what}")));
        }
    }
    let service_account = Some((namespace.to_owned(), name.to_owned()));
    let access = Access { service_account, ..check.access.clone() };
    Ok(Value::opaque(AccessCheckBuilder {
        ty: AUTHORIZER,
        authorizer: Rc::clone(&check.authorizer),
        access,
    }))
}

fn run_authorization_check<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let check =
        receiver_of_type(args, PATH_CHECK).or_else(|_| receiver_of_type(args, RESOURCE_CHECK))?;
    let verb = args.get(1).and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.charge(350_000)?;
    let access = Access { verb: verb.to_owned(), ..check.access.clone() };
    Ok(Value::opaque(check.authorizer.decide(&access)))
}

fn decision_from_first_argument<'v>(
    run: &mut Run,
    args: &'v [Value<'_>],
) -> Result<&'v Verdict, Fault> {
    run.charge(1)?;
    args.first().and_then(Value::downcast).ok_or(Fault::NoSuchOverload)
}
