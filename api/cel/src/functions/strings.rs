//! CEL's functions on strings. A position in a string is counted in characters, not in bytes.

use super::Sig::{Bool, Dyn, Int, Text};
use super::{Function, Sig, checked_index, format, global, method};
use crate::estimate::{
    CHARACTER_COST, cost_of_reading_first_argument, cost_of_reading_second_argument, estimate_join,
    estimate_list_traversal_cost, estimate_string_replace_cost, estimate_string_split_cost,
    estimate_substring_search_cost, scale_rounding_up, string_transformation_cost,
};
use crate::run::{Fault, Run};
use crate::value::{Shared, Value};

const TEXTS: Sig = Sig::List(&Text);

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "contains",
        overloads: &[method(&[Text, Text], Bool).costs(estimate_substring_search_cost)],
        body: contains_substring,
    },
    Function {
        name: "startsWith",
        overloads: &[method(&[Text, Text], Bool).costs(cost_of_reading_second_argument)],
        body: |run, args| has_prefix_or_suffix(run, args, |text, start| text.starts_with(start)),
    },
    Function {
        name: "endsWith",
        overloads: &[method(&[Text, Text], Bool).costs(cost_of_reading_second_argument)],
        body: |run, args| has_prefix_or_suffix(run, args, |text, end| text.ends_with(end)),
    },
    Function { name: "charAt", overloads: &[method(&[Text, Int], Text)], body: char_at },
    Function {
        name: "indexOf",
        overloads: &[
            method(&[Text, Text], Int).costs(estimate_list_traversal_cost),
            method(&[Text, Text, Int], Int).costs(estimate_list_traversal_cost),
        ],
        body: index_of,
    },
    Function {
        name: "lastIndexOf",
        overloads: &[
            method(&[Text, Text], Int).costs(estimate_list_traversal_cost),
            method(&[Text, Text, Int], Int).costs(estimate_list_traversal_cost),
        ],
        body: last_index_of,
    },
    Function {
        name: "lowerAscii",
        overloads: &[method(&[Text], Text).costs(string_transformation_cost)],
        body: |run, args| transform_text(run, args, |text| text.to_ascii_lowercase()),
    },
    Function {
        name: "upperAscii",
        overloads: &[method(&[Text], Text).costs(string_transformation_cost)],
        body: |run, args| transform_text(run, args, |text| text.to_ascii_uppercase()),
    },
    Function {
        name: "trim",
        overloads: &[method(&[Text], Text).costs(string_transformation_cost)],
        body: |run, args| transform_text(run, args, |text| text.trim().to_owned()),
    },
    Function {
        name: "substring",
        overloads: &[
            method(&[Text, Int], Text).costs(string_transformation_cost),
            method(&[Text, Int, Int], Text).costs(string_transformation_cost),
        ],
        body: substring,
    },
    Function {
        name: "replace",
        overloads: &[
            method(&[Text, Text, Text], Text).costs(estimate_string_replace_cost),
            method(&[Text, Text, Text, Int], Text).costs(estimate_string_replace_cost),
        ],
        body: replace_text,
    },
    Function {
        name: "split",
        overloads: &[
            method(&[Text, Text], TEXTS).costs(estimate_string_split_cost),
            method(&[Text, Text, Int], TEXTS).costs(estimate_string_split_cost),
        ],
        body: split_text,
    },
    Function {
        name: "join",
        overloads: &[
            method(&[TEXTS], Text).costs(estimate_join),
            method(&[TEXTS, Text], Text).costs(estimate_join),
        ],
        body: join_texts,
    },
    Function {
        name: "format",
        overloads: &[method(&[Text, Sig::List(&Dyn)], Text).costs(cost_of_reading_first_argument)],
        body: format::format_template,
    },
    Function { name: "strings.quote", overloads: &[global(&[Text], Text)], body: quote_and_escape },
];

fn contains_substring<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Text(text), Value::Text(part)] = args else { return Err(Fault::NoSuchOverload) };
    let text_cost = scale_rounding_up(run.characters(text)?, CHARACTER_COST);
    let part_cost = scale_rounding_up(run.characters(part)?, CHARACTER_COST);
    run.charge(text_cost.saturating_mul(part_cost))?;
    run.work(text.len() + part.len())?;
    Ok(Value::Bool(text.contains(&**part)))
}

fn has_prefix_or_suffix<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    check: fn(&str, &str) -> bool,
) -> Result<Value<'a>, Fault> {
    let [Value::Text(text), Value::Text(affix)] = args else { return Err(Fault::NoSuchOverload) };
    run.read(text, 1.0)?;
    Ok(Value::Bool(check(text, affix)))
}

fn transform_text<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    change: fn(&str) -> String,
) -> Result<Value<'a>, Fault> {
    let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
    run.read(text, 1.0)?;
    run.allocate(text.len() * 2)?;
    Ok(Value::Text(Shared::Owned(change(text).into())))
}

/// Returns the byte offset of the character at `position`. The position just after the last
/// character is valid too, and any later position yields `None`.
fn byte_offset_of_character(text: &str, position: usize) -> Option<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    offsets.nth(position)
}

fn char_at<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Text(text), Value::Int(position)] = args else {
        return Err(Fault::NoSuchOverload);
    };
    run.charge(1)?;
    run.work(text.len())?;
    let start = byte_offset_of_character(text, checked_index(*position, text.len())?)
        .ok_or_else(|| Fault::new(format!("index out of range: {position}")))?;
    let length = text[start..].chars().next().map_or(0, char::len_utf8);
    Value::new_text(run, &text[start..start + length])
}

/// Adds the cost of searching for `part` in `text` to the total cost of the running CEL expression.
/// As in Kubernetes, the cost depends on the number of bytes, not characters, and is rounded down.
fn add_substring_search_cost(run: &mut Run, text: &str, part: &str) -> Result<(), Fault> {
    run.charge((text.len() as f64 * CHARACTER_COST) as u64)?;
    run.work((text.len() + part.len()) * 2)
}

/// Converts the byte offset of a match into a position in characters, or into -1 if nothing was
/// found.
fn character_position_of_match<'a>(text: &str, match_offset: Option<usize>) -> Value<'a> {
    Value::Int(match_offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

fn index_of<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, part, start) = match args {
        [Value::Text(text), Value::Text(part)] => (text, part, 0),
        [Value::Text(text), Value::Text(part), Value::Int(start)] => (text, part, *start),
        _ => return Err(Fault::NoSuchOverload),
    };
    add_substring_search_cost(run, text, part)?;
    let start = byte_offset_of_character(text, checked_index(start, text.len())?)
        .ok_or_else(|| Fault::new(format!("index out of range: {start}")))?;
    Ok(character_position_of_match(text, text[start..].find(&**part).map(|found| start + found)))
}

fn last_index_of<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, part, last) = match args {
        [Value::Text(text), Value::Text(part)] => (text, part, None),
        [Value::Text(text), Value::Text(part), Value::Int(last)] => (text, part, Some(*last)),
        _ => return Err(Fault::NoSuchOverload),
    };
    add_substring_search_cost(run, text, part)?;
    let end = match last {
        None => text.len(),
        Some(last) => {
            let last = byte_offset_of_character(text, checked_index(last, text.len())?)
                .ok_or_else(|| Fault::new(format!("index out of range: {last}")))?;
            // In `text.lastIndexOf(part, last)`, `part` may start at position `last` at the latest.
            // So the searched text must extend beyond that position by the length of `part`.
            let end = (last + part.len()).min(text.len());
            (end..=text.len()).find(|end| text.is_char_boundary(*end)).unwrap_or(text.len())
        }
    };
    Ok(character_position_of_match(text, text[..end].rfind(&**part)))
}

fn substring<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, start, end) = match args {
        [Value::Text(text), Value::Int(start)] => (text, *start, None),
        [Value::Text(text), Value::Int(start), Value::Int(end)] => (text, *start, Some(*end)),
        _ => return Err(Fault::NoSuchOverload),
    };
    run.read(text, 1.0)?;
    run.work(text.len())?;
    if let Some(end) = end
        && start > end
    {
        return Err(Fault::new(format!("invalid substring range. start: {start}, end: {end}")));
    }
    let byte_offset_at = |position: i64| {
        byte_offset_of_character(text, checked_index(position, text.len())?)
            .ok_or_else(|| Fault::new(format!("index out of range: {position}")))
    };
    let from = byte_offset_at(start)?;
    let to = end.map_or(Ok(text.len()), byte_offset_at)?;
    match text {
        Shared::Borrowed(text) => Ok(Value::text(&text[from..to])),
        Shared::Owned(text) => Value::new_text(run, &text[from..to]),
    }
}

/// Converts a function's argument into a maximum count. A negative number means that there is no
/// limit.
fn max_count_from_argument(number: i64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn replace_text<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, old, new, max_replacements) = match args {
        [Value::Text(text), Value::Text(old), Value::Text(new)] => (text, old, new, usize::MAX),
        [Value::Text(text), Value::Text(old), Value::Text(new), Value::Int(max_replacements)] => {
            (text, old, new, max_count_from_argument(*max_replacements))
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    run.read(text, 2.0)?;
    run.work(text.len() * 2)?;
    let count = text.matches(&**old).take(max_replacements).count();
    run.allocate(text.len().saturating_add(count.saturating_mul(new.len())))?;
    Ok(Value::Text(Shared::Owned(text.replacen(&**old, new, count).into())))
}

fn split_text<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, separator, max_parts) = match args {
        [Value::Text(text), Value::Text(separator)] => (text, separator, usize::MAX),
        [Value::Text(text), Value::Text(separator), Value::Int(max_parts)] => {
            (text, separator, max_count_from_argument(*max_parts))
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    run.read(text, 2.0)?;
    run.work(text.len() * 2)?;
    // An empty separator must split the text into its characters. This needs special code, because
    // Rust would also find an empty separator before the first and after the last character.
    let by_character = separator.is_empty();
    let parts =
        if by_character { text.chars().count() } else { text.matches(&**separator).count() + 1 };
    let parts = parts.min(max_parts);
    run.allocate(parts * 64 + text.len())?;
    let mut items: Vec<&str> = Vec::with_capacity(parts);
    let mut rest = &**text;
    while items.len() + 1 < parts {
        let (end, skip) = match by_character {
            true => (rest.chars().next().map_or(0, char::len_utf8), 0),
            false => (rest.find(&**separator).unwrap_or(rest.len()), separator.len()),
        };
        items.push(&rest[..end]);
        rest = rest.get(end + skip..).unwrap_or_default();
    }
    if parts > 0 {
        items.push(rest);
    }
    let values = items.into_iter().map(|item| Value::Text(Shared::Owned(item.into()))).collect();
    Value::list(run, values)
}

fn join_texts<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (list, separator) = match args {
        [Value::List(list)] => (list, ""),
        [Value::List(list), Value::Text(separator)] => (list, &**separator),
        _ => return Err(Fault::NoSuchOverload),
    };
    run.work(list.len() * 10)?;
    let mut bytes = 0;
    let mut characters = 0;
    let separator_characters = run.characters(separator)?;
    for (index, item) in list.iter().enumerate() {
        let Value::Text(text) = &item else { return Err(Fault::NoSuchOverload) };
        let gap = u64::from(index > 0);
        characters += run.characters(text)? + separator_characters * gap;
        bytes += text.len() + separator.len() * gap as usize;
    }
    run.charge(scale_rounding_up(characters, 2.0 * CHARACTER_COST))?;
    run.allocate(bytes)?;
    let mut joined = String::with_capacity(bytes);
    for (index, item) in list.iter().enumerate() {
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(item.as_str().unwrap_or_default());
    }
    Ok(Value::Text(Shared::Owned(joined.into())))
}

fn quote_and_escape<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
    run.read(text, 1.0)?;
    run.allocate(text.len() * 2 + 2)?;
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        match c {
            '\x07' => quoted.push_str("\\a"),
            '\x08' => quoted.push_str("\\b"),
            '\x0c' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\x0b' => quoted.push_str("\\v"),
            '\\' => quoted.push_str("\\\\"),
            '"' => quoted.push_str("\\\""),
            _ => quoted.push(c),
        }
    }
    quoted.push('"');
    Ok(Value::Text(Shared::Owned(quoted.into())))
}
