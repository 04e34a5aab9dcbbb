//! Parses the environment files that `fileKeyRef` refers to. This module does no I/O.
//!
//! A file consists of lines of the form `NAME='value'`, empty lines, and comments that start with
//! `#`. The text between the quotes is taken literally, and may span several lines. A shell that
//! sources the file gets the same values.

use super::EnvError;

/// Returns the value of `key` in the environment file `text`, or `None` if the key is missing. The
/// syntax of the lines after the key is not checked.
pub(super) fn find_value(text: &str, key: &str) -> Result<Option<String>, EnvError> {
    let mut rest = text;
    let mut line = 0;
    while !rest.is_empty() {
        let number = line + 1;
        let syntax_error = |what| {
            EnvError(format!("invalid environment variable format at line {number}: {what}"))
        };
        let start = rest.trim_start_matches([' ', '\t']);
        let end = start.find('\n').unwrap_or(start.len());
        let first = start[..end].trim_end_matches('\r');
        if first.is_empty() || first.starts_with('#') {
            rest = start.get(end + 1..).unwrap_or_default();
            line = number;
            continue;
        }
        let (name, _) = first.split_once('=').ok_or_else(|| syntax_error("the line has no '='"))?;
        if name.is_empty() {
            return Err(syntax_error("the variable has no name"));
        }
        if name.ends_with([' ', '\t']) {
            return Err(syntax_error("whitespace before '=' is not allowed"));
        }
        let quoted = start[name.len() + 1..]
            .strip_prefix('\'')
            .ok_or_else(|| syntax_error("value must be enclosed in single quotes"))?;
        let (value, after) =
            quoted.split_once('\'').ok_or_else(|| syntax_error("unclosed single quote"))?;
        let (after_quote, next) = after.split_once('\n').unwrap_or((after, ""));
        let after_quote = after_quote.trim_end_matches('\r');
        let comment = after_quote.trim_start_matches([' ', '\t']);
        if !(comment.is_empty() || comment.starts_with('#')) {
            return Err(syntax_error("unexpected content after closing quote"));
        }
        if name == key {
            return Ok(Some(value.to_owned()));
        }
        line = number + value.matches('\n').count();
        rest = next;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_taken_literally_between_quotes() {
        let file = "# first\n\n   A='one'\n\tB='two # not a comment' # a comment\nC=''#\n\
                    D='a=b $HOME \\n \"q\"'\nE='1\n\n  3'\nF='last'";
        let cases = [
            ("A", Some("one")),
            ("B", Some("two # not a comment")),
            ("C", Some("")),
            ("D", Some("a=b $HOME \\n \"q\"")),
            ("E", Some("1\n\n  3")),
            ("F", Some("last")),
            ("G", None),
        ];
        for (key, expected) in cases {
            assert_eq!(find_value(file, key), Ok(expected.map(str::to_owned)), "{key}");
        }
        assert_eq!(find_value("A='1'\r\nB='2'\r\n", "B"), Ok(Some("2".to_owned())));
        assert_eq!(find_value("", "A"), Ok(None));
    }

    #[test]
    fn ambiguous_shell_syntax_is_refused() {
        let cases = [
            ("A='1'\nB\nC='2'", "at line 2: the line has no '='"),
            ("='1'", "at line 1: the variable has no name"),
            ("A ='1'", "at line 1: whitespace before '=' is not allowed"),
            ("A= '1'", "at line 1: value must be enclosed in single quotes"),
            ("A=1", "at line 1: value must be enclosed in single quotes"),
            ("A=\"1\"", "at line 1: value must be enclosed in single quotes"),
            ("A='1\n2'\nB='1''2'", "at line 3: unexpected content after closing quote"),
            ("A='1'x#", "at line 1: unexpected content after closing quote"),
            ("A='1", "at line 1: unclosed single quote"),
        ];
        for (file, expected) in cases {
            let error = find_value(file, "Z").unwrap_err().to_string();
            assert_eq!(
                error,
                format!("invalid environment variable format {expected}"),
                "{file:?}"
            );
        }
        assert_eq!(
            find_value("A='1'\nnonsense", "A"),
            Ok(Some("1".to_owned())),
            "it was found before"
        );
    }
}
