//! Defines the YAML error type, which includes the error's position in the text.

use std::fmt;

/// An error in a YAML text, or an error from writing a value as YAML. The error's message is a
/// single line.
#[derive(Debug)]
pub struct Error {
    pub(crate) line: Option<usize>,
    pub(crate) column: Option<usize>,
    pub(crate) why: String,
    /// A hint about the likely cause of the error, such as a quote that was opened on an earlier
    /// line.
    pub(crate) hint: Option<String>,
}

impl Error {
    pub(crate) fn new(line: usize, why: impl Into<String>) -> Self {
        Self { line: Some(line), column: None, why: why.into(), hint: None }
    }

    pub(crate) fn at_byte_offset(bytes: &[u8], offset: usize, why: impl Into<String>) -> Self {
        Self::new(1 + bytes.iter().take(offset).filter(|byte| **byte == b'\n').count(), why)
    }

    /// Removes the column and the hint, so that the error has only its line number and its cause.
    pub(crate) fn without_column_and_hint(self) -> Self {
        Self { column: None, hint: None, ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.line, self.column) {
            (Some(line), Some(column)) => write!(f, "line {line}, column {column}: ")?,
            (Some(line), None) => write!(f, "line {line}: ")?,
            (None, _) => {}
        }
        f.write_str(&self.why)?;
        self.hint.iter().try_for_each(|hint| write!(f, " ({hint})"))
    }
}

impl std::error::Error for Error {}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(why: T) -> Self {
        Self { line: None, column: None, why: why.to_string(), hint: None }
    }
}
