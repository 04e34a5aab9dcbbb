//! Implements the templates of `-o go-template`, which use the language of Go's `text/template`.
//!
//! It supports fields, variables, pipelines, `if`, `with`, `range`, Go's built-in functions, and
//! kubectl's functions `exists` and `base64decode`. It does not support `define`, `template`,
//! `block` or method calls.

mod lexer;
mod parser;
mod render;

mod functions;

use serde_json::Value;

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Template(Vec<TemplateNode>);

#[derive(Debug, Clone, PartialEq)]
enum TemplateNode {
    Text(String),
    Print(TemplateCommandPipeline),
    If(TemplateCommandPipeline, Vec<TemplateNode>, Vec<TemplateNode>),
    With(TemplateCommandPipeline, Vec<TemplateNode>, Vec<TemplateNode>),
    Range(TemplateCommandPipeline, Vec<TemplateNode>, Vec<TemplateNode>),
    Break,
    Continue,
}

/// A sequence of commands that are joined by `|`. The result of each command becomes the last
/// argument of the next command.
#[derive(Debug, Clone, PartialEq)]
struct TemplateCommandPipeline {
    /// The template variables that receive the result of the last command, such as `$x` in
    /// `{{$x := .items | len}}`.
    variables: Vec<String>,
    /// `true` if the pipeline assigns to existing variables (`=`), and `false` if it declares new
    /// variables (`:=`).
    is_assignment: bool,
    commands: Vec<Vec<Expression>>,
}

#[derive(Debug, Clone, PartialEq)]
enum Expression {
    Dot,
    Variable(String),
    Literal(Value),
    Function(String),
    Field(Box<Expression>, String),
    Group(Box<TemplateCommandPipeline>),
}

impl Template {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        parser::parse(text).map(Self)
    }

    pub(crate) fn render(&self, root: &Value) -> anyhow::Result<String> {
        render::render(&self.0, root)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates() {
        let root = json!({"kind": "List", "n": 3, "none": [], "items": [
            {"name": "a", "labels": {"x": "1", "y": "2"}, "ready": true},
            {"name": "b", "secret": "aGk=", "ready": false}]});
        let cases = [
            ("{{.kind}}", "List"),
            ("{{ .kind }}: {{.n}}", "List: 3"),
            ("{{range .items}}{{.name}}{{\"\\n\"}}{{end}}", "a\nb\n"),
            ("{{range $i, $x := .items}}{{$i}}={{$x.name}} {{end}}", "0=a 1=b "),
            ("{{range $k, $v := (index .items 0).labels}}{{$k}}{{$v}}{{end}}", "x1y2"),
            ("{{range .none}}x{{else}}empty{{end}}", "empty"),
            ("{{range .items}}{{if .ready}}yes{{else}}no{{end}} {{end}}", "yes no "),
            ("{{if eq .n 1}}one{{else if eq .n 3}}three{{end}}", "three"),
            ("{{with .missing}}x{{else}}none{{end}}", "none"),
            ("{{.missing}}", "<no value>"),
            ("{{.missing.below}}", "<no value>"),
            ("{{range .items}}{{with .labels}}{{.}}{{end}}{{end}}", "map[x:1 y:2]"),
            ("{{(index .items 1).secret | base64decode}}", "hi"),
            ("{{len .items}} {{index .items 0 \"name\"}}", "2 a"),
            ("{{printf \"%s-%03d|%-4s|%q\" .kind 7 \"a\" \"b\"}}", "List-007|a   |\"b\""),
            ("a {{- .n -}} b", "a3b"),
            ("{{/* note */}}x", "x"),
            ("{{$x := 1}}{{range .items}}{{$x = .name}}{{end}}{{$x}}", "b"),
            ("{{and 1 0}} {{or 0 2}} {{not true}}", "0 2 false"),
            ("{{if and (gt .n 2) (ne .kind \"x\")}}ok{{end}}", "ok"),
            ("{{range .items}}{{if .ready}}{{continue}}{{end}}{{.name}}{{end}}", "b"),
            ("{{exists . \"items\"}} {{exists . \"no\"}}", "true false"),
            ("{{$.kind}}{{`raw`}}", "Listraw"),
            ("{{print 1 2 \"a\" 3}}", "1 2a3"),
        ];
        for (template, expected) in cases {
            let template =
                Template::parse(template).unwrap_or_else(|error| panic!("{template}: {error}"));
            assert_eq!(template.render(&root).unwrap(), expected);
        }
    }

    #[test]
    fn mistakes_are_reported() {
        for template in [
            "{{",
            "{{.a",
            "{{if .a}}",
            "{{end}}",
            "{{else}}",
            "{{|}}",
            "{{(.a}}",
            "{{\"a}}",
            "{{a b",
            "{{/* x",
            "{{template \"x\"}}",
            "{{if}}{{end}}",
        ] {
            assert!(Template::parse(template).is_err(), "{template}");
        }
        let deep = format!("{{{{{}", "(".repeat(100_000));
        assert!(Template::parse(&(deep + "}}")).is_err());
        for template in ["{{nope}}", "{{len 3}}", "{{$x}}", "{{index .l 5}}", "{{.l.x}}"] {
            let rendered = Template::parse(template).unwrap().render(&json!({"l": [1]}));
            assert!(rendered.is_err(), "{template}: {rendered:?}");
        }
    }
}
