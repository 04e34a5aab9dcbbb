//! `quantity('1.5Gi')`

use skiff_cel::{Fault, Function, Opaque, Overload, Run, Sig, Type, Value, global, method};

use crate::quantity::Quantity;

const NAME: &str = "kubernetes.Quantity";
const QUANTITY: Sig = Sig::Opaque(NAME);

/// Type of quantities.
pub(super) const TYPE: Type = Type::Opaque(NAME);

const COMPARE: &[Overload] = &[method(&[QUANTITY, QUANTITY], Sig::Bool)];
const ADD: &[Overload] =
    &[method(&[QUANTITY, QUANTITY], QUANTITY), method(&[QUANTITY, Sig::Int], QUANTITY)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "quantity",
        overloads: &[global(&[Sig::Text], QUANTITY)],
        body: |run, args| {
            let parsed = parse(run, args)?.map_err(|err| Fault::new(err.to_string()))?;
            Ok(Value::opaque(parsed))
        },
    },
    Function {
        name: "isQuantity",
        overloads: &[global(&[Sig::Text], Sig::Bool)],
        body: |run, args| Ok(Value::Bool(parse(run, args)?.is_ok())),
    },
    Function {
        name: "sign",
        // Kubernetes has only the function. Its manual and stored expressions use the method.
        overloads: &[global(&[QUANTITY], Sig::Int), method(&[QUANTITY], Sig::Int)],
        body: |run, args| {
            let quantity = receiver(run, args)?;
            Ok(Value::Int(quantity.cmp(&Quantity::ZERO) as i64))
        },
    },
    Function {
        name: "isGreaterThan",
        overloads: COMPARE,
        body: |run, args| Ok(Value::Bool(receiver(run, args)? > other(args)?)),
    },
    Function {
        name: "isLessThan",
        overloads: COMPARE,
        body: |run, args| Ok(Value::Bool(receiver(run, args)? < other(args)?)),
    },
    Function {
        name: "compareTo",
        overloads: &[method(&[QUANTITY, QUANTITY], Sig::Int)],
        body: |run, args| Ok(Value::Int(receiver(run, args)?.cmp(&other(args)?) as i64)),
    },
    Function {
        name: "asApproximateFloat",
        overloads: &[method(&[QUANTITY], Sig::Double)],
        body: |run, args| Ok(Value::Double(receiver(run, args)?.as_f64())),
    },
    Function {
        name: "isInteger",
        overloads: &[method(&[QUANTITY], Sig::Bool)],
        body: |run, args| Ok(Value::Bool(integer(receiver(run, args)?).is_some())),
    },
    Function {
        name: "asInteger",
        overloads: &[method(&[QUANTITY], Sig::Int)],
        body: |run, args| {
            let integer = integer(receiver(run, args)?);
            integer.map(Value::Int).ok_or_else(|| Fault::new("cannot convert value to integer"))
        },
    },
    Function {
        name: "add",
        overloads: ADD,
        body: |run, args| Ok(Value::opaque(Wrapped(receiver(run, args)? + other(args)?))),
    },
    Function {
        name: "sub",
        overloads: ADD,
        body: |run, args| Ok(Value::opaque(Wrapped(receiver(run, args)? - other(args)?))),
    },
];

#[derive(Debug)]
struct Wrapped(Quantity);

impl Opaque for Wrapped {
    fn type_name(&self) -> &'static str {
        NAME
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast::<Wrapped>().is_some_and(|other| other.0 == self.0)
    }
}

fn parse(
    run: &mut Run,
    args: &[Value<'_>],
) -> Result<Result<Wrapped, crate::quantity::ParseError>, Fault> {
    let text = args.first().and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.read(text, 1.0)?;
    run.work(text.len() * 10)?;
    Ok(text.parse().map(Wrapped))
}

fn receiver(run: &mut Run, args: &[Value<'_>]) -> Result<Quantity, Fault> {
    let quantity = args.first().and_then(Value::downcast::<Wrapped>);
    let quantity = quantity.ok_or(Fault::NoSuchOverload)?.0;
    run.charge(1)?;
    Ok(quantity)
}

/// The second operand: a quantity or a number.
fn other(args: &[Value<'_>]) -> Result<Quantity, Fault> {
    match args.get(1) {
        Some(Value::Int(number)) => Ok(Quantity::from_units(*number)),
        Some(value) => Ok(value.downcast::<Wrapped>().ok_or(Fault::NoSuchOverload)?.0),
        None => Err(Fault::NoSuchOverload),
    }
}

/// The value as a whole number, if it is one.
fn integer(quantity: Quantity) -> Option<i64> {
    let units = quantity.units();
    (Quantity::from_units(units) == quantity).then_some(units)
}
