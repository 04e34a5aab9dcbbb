//! Parts of timestamps and durations.

use jiff::Zoned;
use jiff::tz::TimeZone;

use super::Sig::{Duration, Int, Text, Timestamp};
use super::{Function, Overload, method};
use crate::run::{Fault, Run};
use crate::value::{Value, time};

const OF_TIME: &[Overload] = &[method(&[Timestamp], Int), method(&[Timestamp, Text], Int)];
const OF_BOTH: &[Overload] =
    &[method(&[Timestamp], Int), method(&[Timestamp, Text], Int), method(&[Duration], Int)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "getFullYear",
        overloads: OF_TIME,
        body: |run, args| part(run, args, |time| time.year().into(), None),
    },
    Function {
        name: "getMonth",
        overloads: OF_TIME,
        body: |run, args| part(run, args, |time| i64::from(time.month()) - 1, None),
    },
    Function {
        name: "getDate",
        overloads: OF_TIME,
        body: |run, args| part(run, args, |time| time.day().into(), None),
    },
    Function {
        name: "getDayOfMonth",
        overloads: OF_TIME,
        body: |run, args| part(run, args, |time| i64::from(time.day()) - 1, None),
    },
    Function {
        name: "getDayOfWeek",
        overloads: OF_TIME,
        body: |run, args| {
            part(run, args, |time| time.weekday().to_sunday_zero_offset().into(), None)
        },
    },
    Function {
        name: "getDayOfYear",
        overloads: OF_TIME,
        body: |run, args| part(run, args, |time| i64::from(time.day_of_year()) - 1, None),
    },
    Function {
        name: "getHours",
        overloads: OF_BOTH,
        body: |run, args| part(run, args, |time| time.hour().into(), Some(3_600_000_000_000)),
    },
    Function {
        name: "getMinutes",
        overloads: OF_BOTH,
        body: |run, args| part(run, args, |time| time.minute().into(), Some(60_000_000_000)),
    },
    Function {
        name: "getSeconds",
        overloads: OF_BOTH,
        body: |run, args| part(run, args, |time| time.second().into(), Some(1_000_000_000)),
    },
    Function {
        name: "getMilliseconds",
        overloads: OF_BOTH,
        body: |run, args| part(run, args, |time| time.millisecond().into(), Some(1_000_000)),
    },
];

/// A part of a timestamp, in UTC unless a time zone is given; or a duration in the unit
/// of this many nanoseconds.
fn part<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    of_time: fn(&Zoned) -> i64,
    unit: Option<i64>,
) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let (timestamp, zone) = match (args, unit) {
        ([Value::Duration(value)], Some(unit)) => return Ok(Value::Int(value / unit)),
        ([Value::Timestamp(timestamp)], _) => (*timestamp, TimeZone::UTC),
        ([Value::Timestamp(timestamp), Value::Text(name)], _) => {
            // A name may have to be looked up in a file.
            run.work(5_000)?;
            let zone = Some(&**name).filter(|name| name.len() < 100).and_then(time::time_zone);
            (*timestamp, zone.ok_or_else(|| Fault::new("unknown time zone"))?)
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    Ok(Value::Int(of_time(&timestamp.to_zoned(zone))))
}
