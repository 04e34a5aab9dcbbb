//! CEL's functions that return a part of a timestamp or a duration, such as `getHours`.

use jiff::Zoned;
use jiff::tz::TimeZone;

use super::Sig::{Duration, Int, Text, Timestamp};
use super::{Function, Overload, method};
use crate::run::{Fault, Run};
use crate::value::{Value, time};

const TIMESTAMP_OVERLOADS: &[Overload] =
    &[method(&[Timestamp], Int), method(&[Timestamp, Text], Int)];
const TIMESTAMP_OR_DURATION_OVERLOADS: &[Overload] =
    &[method(&[Timestamp], Int), method(&[Timestamp, Text], Int), method(&[Duration], Int)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "getFullYear",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| get_time_part(run, args, |time| time.year().into(), None),
    },
    Function {
        name: "getMonth",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| get_time_part(run, args, |time| i64::from(time.month()) - 1, None),
    },
    Function {
        name: "getDate",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| get_time_part(run, args, |time| time.day().into(), None),
    },
    Function {
        name: "getDayOfMonth",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| get_time_part(run, args, |time| i64::from(time.day()) - 1, None),
    },
    Function {
        name: "getDayOfWeek",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| {
            get_time_part(run, args, |time| time.weekday().to_sunday_zero_offset().into(), None)
        },
    },
    Function {
        name: "getDayOfYear",
        overloads: TIMESTAMP_OVERLOADS,
        body: |run, args| get_time_part(run, args, |time| i64::from(time.day_of_year()) - 1, None),
    },
    Function {
        name: "getHours",
        overloads: TIMESTAMP_OR_DURATION_OVERLOADS,
        body: |run, args| {
            get_time_part(run, args, |time| time.hour().into(), Some(3_600_000_000_000))
        },
    },
    Function {
        name: "getMinutes",
        overloads: TIMESTAMP_OR_DURATION_OVERLOADS,
        body: |run, args| {
            get_time_part(run, args, |time| time.minute().into(), Some(60_000_000_000))
        },
    },
    Function {
        name: "getSeconds",
        overloads: TIMESTAMP_OR_DURATION_OVERLOADS,
        body: |run, args| {
            get_time_part(run, args, |time| time.second().into(), Some(1_000_000_000))
        },
    },
    Function {
        name: "getMilliseconds",
        overloads: TIMESTAMP_OR_DURATION_OVERLOADS,
        body: |run, args| {
            get_time_part(run, args, |time| time.millisecond().into(), Some(1_000_000))
        },
    },
];

/// Implements functions such as `getHours`. For a timestamp, returns the part that `timestamp_part`
/// selects. The time zone is UTC unless an argument specifies one. For a duration, returns the
/// number of whole units. One unit is `unit_nanos` nanoseconds.
fn get_time_part<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    timestamp_part: fn(&Zoned) -> i64,
    unit_nanos: Option<i64>,
) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let (timestamp, zone) = match (args, unit_nanos) {
        ([Value::Duration(value)], Some(unit_nanos)) => return Ok(Value::Int(value / unit_nanos)),
        ([Value::Timestamp(timestamp)], _) => (*timestamp, TimeZone::UTC),
        ([Value::Timestamp(timestamp), Value::Text(name)], _) => {
            // Looking up a time zone by its name may have to read a file. So add 5 microseconds to
            // the expression's estimated CPU time, which is limited.
            run.work(5_000)?;
            let zone =
                Some(&**name).filter(|name| name.len() < 100).and_then(time::parse_time_zone);
            (*timestamp, zone.ok_or_else(|| Fault::new("unknown time zone"))?)
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    Ok(Value::Int(timestamp_part(&timestamp.to_zoned(zone))))
}
