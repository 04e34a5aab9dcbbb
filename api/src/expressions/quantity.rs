//! CEL functions that parse, compare and add resource quantities, such as `quantity('1.5Gi')`.

use skiff_cel::{Fault, Function, Opaque, Overload, Run, Sig, Type, Value, global, method};

use crate::quantity::Quantity;

const CEL_TYPE_NAME: &str = "kubernetes.Quantity";
const QUANTITY: Sig = Sig::Opaque(CEL_TYPE_NAME);

/// The CEL type of a quantity.
pub(super) const TYPE: Type = Type::Opaque(CEL_TYPE_NAME);

const COMPARISON_OVERLOADS: &[Overload] = &[method(&[QUANTITY, QUANTITY], Sig::Bool)];
const ARITHMETIC_OVERLOADS: &[Overload] =
    &[method(&[QUANTITY, QUANTITY], QUANTITY), method(&[QUANTITY, Sig::Int], QUANTITY)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "quantity",
        overloads: &[global(&[Sig::Text], QUANTITY)],
        body: |run, args| {
            let parsed = parse_argument(run, args)?.map_err(|err| Fault::new(err.to_string()))?;
            Ok(Value::opaque(parsed))
        },
    },
    Function {
        name: "isQuantity",
        overloads: &[global(&[Sig::Text], Sig::Bool)],
        body: |run, args| Ok(Value::Bool(parse_argument(run, args)?.is_ok())),
    },
    Function {
        name: "sign",
        // Kubernetes implements only `sign(quantity)`. Skiff also accepts `quantity.sign()`,
        // because Kubernetes' documentation and stored expressions use that form.
        overloads: &[global(&[QUANTITY], Sig::Int), method(&[QUANTITY], Sig::Int)],
        body: |run, args| {
            let quantity = first_operand(run, args)?;
            Ok(Value::Int(quantity.cmp(&Quantity::ZERO) as i64))
        },
    },
    Function {
        name: "isGreaterThan",
        overloads: COMPARISON_OVERLOADS,
        body: |run, args| Ok(Value::Bool(first_operand(run, args)? > second_operand(args)?)),
    },
    Function {
        name: "isLessThan",
        overloads: COMPARISON_OVERLOADS,
        body: |run, args| Ok(Value::Bool(first_operand(run, args)? < second_operand(args)?)),
    },
    Function {
        name: "compareTo",
        overloads: &[method(&[QUANTITY, QUANTITY], Sig::Int)],
        body: |run, args| {
            Ok(Value::Int(first_operand(run, args)?.cmp(&second_operand(args)?) as i64))
        },
    },
    Function {
        name: "asApproximateFloat",
        overloads: &[method(&[QUANTITY], Sig::Double)],
        body: |run, args| Ok(Value::Double(first_operand(run, args)?.as_f64())),
    },
    Function {
        name: "isInteger",
        overloads: &[method(&[QUANTITY], Sig::Bool)],
        body: |run, args| Ok(Value::Bool(to_exact_integer(first_operand(run, args)?).is_some())),
    },
    Function {
        name: "asInteger",
        overloads: &[method(&[QUANTITY], Sig::Int)],
        body: |run, args| {
            let integer = to_exact_integer(first_operand(run, args)?);
            integer.map(Value::Int).ok_or_else(|| Fault::new("cannot convert value to integer"))
        },
    },
    Function {
        name: "add",
        overloads: ARITHMETIC_OVERLOADS,
        body: |run, args| {
            Ok(Value::opaque(CelQuantity(first_operand(run, args)? + second_operand(args)?)))
        },
    },
    Function {
        name: "sub",
        overloads: ARITHMETIC_OVERLOADS,
        body: |run, args| {
            Ok(Value::opaque(CelQuantity(first_operand(run, args)? - second_operand(args)?)))
        },
    },
];

#[derive(Debug)]
struct CelQuantity(Quantity);

impl Opaque for CelQuantity {
    fn type_name(&self) -> &'static str {
        CEL_TYPE_NAME
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast::<CelQuantity>().is_some_and(|other| other.0 == self.0)
    }
}

/// Parses the first argument as a quantity. The outer error means that the call itself failed, and
/// the inner error means that the string is not a valid quantity.
fn parse_argument(
    run: &mut Run,
    args: &[Value<'_>],
) -> Result<Result<CelQuantity, crate::quantity::ParseError>, Fault> {
    let text = args.first().and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.read(text, 1.0)?;
    run.work(text.len() * 10)?;
    Ok(text.parse().map(CelQuantity))
}

fn first_operand(run: &mut Run, args: &[Value<'_>]) -> Result<Quantity, Fault> {
    let quantity = args.first().and_then(Value::downcast::<CelQuantity>);
    let quantity = quantity.ok_or(Fault::NoSuchOverload)?.0;
    run.charge(1)?;
    Ok(quantity)
}

/// Returns the second argument of a call as a quantity. The argument may be a quantity or an
/// integer.
fn second_operand(args: &[Value<'_>]) -> Result<Quantity, Fault> {
    match args.get(1) {
        Some(Value::Int(number)) => Ok(Quantity::from_units(*number)),
        Some(value) => Ok(value.downcast::<CelQuantity>().ok_or(Fault::NoSuchOverload)?.0),
        None => Err(Fault::NoSuchOverload),
    }
}

/// Returns a quantity as an integer, or `None` if an `i64` cannot represent it exactly.
fn to_exact_integer(quantity: Quantity) -> Option<i64> {
    let units = quantity.units();
    (Quantity::from_units(units) == quantity).then_some(units)
}
