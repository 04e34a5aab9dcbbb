//! Parses YAML into a sequence of events, such as the start of a list or a scalar.
//!
//! The parser is libyaml. Kubernetes' parser is derived from it. Strict YAML 1.2 parsers are not
//! suitable. They reject some texts that Kubernetes accepts, such as `args: [-f, -]`. `serde_yaml`
//! also uses libyaml, but it parses the whole text before its caller can enforce a limit.

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::ptr::null_mut;

#[expect(clippy::unsafe_removed_from_name, reason = "its calls stay in unsafe blocks")]
use unsafe_libyaml as sys;

use crate::yaml::Error;

/// One element that the YAML parser has found in a text, such as a scalar or the start of a list.
pub(crate) struct Event {
    pub(crate) kind: EventKind,
    /// The name of the node's anchor (`&name`), by which aliases can refer to the node.
    pub(crate) anchor: Option<String>,
    pub(crate) tag: Option<String>,
    pub(crate) line: usize,
}

pub(crate) enum EventKind {
    Document,
    List,
    /// An object begins. Its keys and values follow as alternating events.
    Object,
    /// The innermost open list or object ends.
    End,
    /// A single value. `plain` is true if the value is neither quoted nor a block scalar.
    Scalar {
        text: String,
        plain: bool,
        double_quoted: bool,
    },
    Alias(String),
}

/// Parses the YAML `text`, and calls `handle_event` for each element, such as a value or the start
/// of a list. Parsing stops early at a syntax error, or if `handle_event` returns an error.
pub(crate) fn for_each_event(
    text: &str,
    mut handle_event: impl FnMut(Event) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut parser = MaybeUninit::<sys::yaml_parser_t>::uninit();
    let mut event = MaybeUninit::<sys::yaml_event_t>::uninit();
    let parser = parser.as_mut_ptr();
    let event = event.as_mut_ptr();
    // SAFETY: The parser is initialized first and deleted last. It contains pointers to itself and
    // to `text`, and neither of them moves until the parser is deleted. An event is read only after
    // a successful call has filled it, and each event is deleted exactly once.
    unsafe {
        if sys::yaml_parser_initialize(parser).fail {
            return Err(Error::new(1, "cannot initialize the YAML parser"));
        }
        sys::yaml_parser_set_input_string(parser, text.as_ptr(), text.len() as u64);
        let mut result = Ok(());
        while result.is_ok() {
            if sys::yaml_parser_parse(parser, event).fail {
                result = Err(error_from_parser(&*parser, text));
            } else if (*event).type_ == sys::YAML_STREAM_END_EVENT {
                break;
            } else {
                result = copy_libyaml_event(&*event).map_or(Ok(()), &mut handle_event);
                sys::yaml_event_delete(event);
            }
        }
        sys::yaml_parser_delete(parser);
        result
    }
}

/// Copies a libyaml event into an [`Event`]. Returns `None` for event types that are not needed.
///
/// # Safety
///
/// The event must be unchanged since the parser filled it.
unsafe fn copy_libyaml_event(event: &sys::yaml_event_t) -> Option<Event> {
    let data = &event.data;
    // SAFETY: The event's type specifies which field of the union is set. Anchors and tags are C
    // strings or null, and a scalar's value has the stated length.
    unsafe {
        let (kind, anchor, tag) = match event.type_ {
            sys::YAML_DOCUMENT_START_EVENT => (EventKind::Document, null_mut(), null_mut()),
            sys::YAML_SEQUENCE_START_EVENT => {
                (EventKind::List, data.sequence_start.anchor, data.sequence_start.tag)
            }
            sys::YAML_MAPPING_START_EVENT => {
                (EventKind::Object, data.mapping_start.anchor, data.mapping_start.tag)
            }
            sys::YAML_SEQUENCE_END_EVENT | sys::YAML_MAPPING_END_EVENT => {
                (EventKind::End, null_mut(), null_mut())
            }
            sys::YAML_ALIAS_EVENT => {
                (EventKind::Alias(copy_c_string(data.alias.anchor)?), null_mut(), null_mut())
            }
            sys::YAML_SCALAR_EVENT => {
                let scalar = data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                let text = String::from_utf8_lossy(bytes).into_owned();
                let plain = scalar.style == sys::YAML_PLAIN_SCALAR_STYLE;
                let double_quoted = scalar.style == sys::YAML_DOUBLE_QUOTED_SCALAR_STYLE;
                (EventKind::Scalar { text, plain, double_quoted }, scalar.anchor, scalar.tag)
            }
            _ => return None,
        };
        let line = event.start_mark.line as usize + 1;
        Some(Event { kind, anchor: copy_c_string(anchor), tag: copy_c_string(tag), line })
    }
}

/// Converts the error state of a libyaml parser into an [`Error`] with the line number in `text`.
fn error_from_parser(parser: &sys::yaml_parser_t, text: &str) -> Error {
    // SAFETY: The parser sets `problem` to a static C string, or to null.
    let why = unsafe { copy_c_string(parser.problem.cast()) };
    // SAFETY: The parser sets `context` to a static C string, or to null.
    let context = unsafe { copy_c_string(parser.context.cast()) };
    let why = why.unwrap_or_default();
    if parser.error == sys::YAML_READER_ERROR {
        return Error::at_byte_offset(text.as_bytes(), parser.problem_offset as usize, why);
    }
    let problem_mark = parser.problem_mark;
    let context_mark = parser.context_mark;
    let mut error = Error::new(problem_mark.line as usize + 1, why);
    error.column = Some(problem_mark.column as usize + 1);
    error.hint = match text.as_bytes().get(problem_mark.index as usize) {
        Some(b'\t') => Some("indent with spaces, not tabs".to_owned()),
        _ if context_mark.line < problem_mark.line => {
            context.map(|context| format!("{context} from line {}", context_mark.line + 1))
        }
        _ => None,
    };
    error
}

/// Copies a C string into a `String`. Returns `None` if `start` is null.
///
/// # Safety
///
/// `start` must be null, or point to a C string.
unsafe fn copy_c_string(start: *const u8) -> Option<String> {
    // SAFETY: The caller guarantees that `start` points to a C string if it is not null.
    (!start.is_null()).then(|| unsafe { CStr::from_ptr(start.cast()) }.to_string_lossy().into())
}
