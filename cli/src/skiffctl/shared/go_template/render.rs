//! Runs a template: control flow, variables and pipelines.

use anyhow::{Context, bail};
use serde_json::Value;

use super::functions::{call, show, truth};
use super::{Expression, Node, Pipeline};

pub(super) fn render(nodes: &[Node], root: &Value) -> anyhow::Result<String> {
    let mut scope = Scope { variables: vec![(String::new(), root.clone())], text: String::new() };
    scope.run(nodes, root)?;
    Ok(scope.text)
}

/// The way to continue after a list of nodes.
#[derive(PartialEq)]
enum Flow {
    On,
    Break,
    Continue,
}

struct Scope {
    variables: Vec<(String, Value)>,
    text: String,
}

impl Scope {
    fn run(&mut self, nodes: &[Node], dot: &Value) -> anyhow::Result<Flow> {
        let outer = self.variables.len();
        let mut flow = Flow::On;
        for node in nodes {
            flow = match node {
                Node::Text(text) => {
                    self.text.push_str(text);
                    Flow::On
                }
                Node::Print(pipeline) => {
                    let value = self.value(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.text.push_str(&show(&value, true));
                    }
                    Flow::On
                }
                Node::If(pipeline, body, otherwise) => {
                    let inner = self.variables.len();
                    let holds = truth(&self.value(pipeline, dot)?);
                    let flow = self.run(if holds { body } else { otherwise }, dot)?;
                    self.variables.truncate(inner);
                    flow
                }
                Node::With(pipeline, body, otherwise) => {
                    let inner = self.variables.len();
                    let value = self.value(pipeline, dot)?;
                    let flow = if truth(&value) {
                        self.run(body, &value)?
                    } else {
                        self.run(otherwise, dot)?
                    };
                    self.variables.truncate(inner);
                    flow
                }
                Node::Range(pipeline, body, otherwise) => {
                    self.range(pipeline, body, otherwise, dot)?
                }
                Node::Break => Flow::Break,
                Node::Continue => Flow::Continue,
            };
            if flow != Flow::On {
                break;
            }
        }
        self.variables.truncate(outer);
        Ok(flow)
    }

    fn range(
        &mut self,
        pipeline: &Pipeline,
        body: &[Node],
        otherwise: &[Node],
        dot: &Value,
    ) -> anyhow::Result<Flow> {
        let plain = Pipeline { variables: Vec::new(), ..pipeline.clone() };
        let items: Vec<(Value, Value)> = match self.value(&plain, dot)? {
            Value::Array(items) => {
                items.into_iter().enumerate().map(|(place, item)| (place.into(), item)).collect()
            }
            Value::Object(fields) => {
                let mut fields: Vec<_> =
                    fields.into_iter().map(|(key, value)| (Value::from(key), value)).collect();
                fields.sort_by(|one, other| one.0.as_str().cmp(&other.0.as_str()));
                fields
            }
            Value::Null => Vec::new(),
            other => bail!("template: range can't iterate over {}", show(&other, true)),
        };
        if items.is_empty() {
            return self.run(otherwise, dot);
        }
        for (key, item) in items {
            let inner = self.variables.len();
            match pipeline.variables.as_slice() {
                [] => {}
                [value] => self.variables.push((value.clone(), item.clone())),
                [index, value, ..] => {
                    self.variables.push((index.clone(), key));
                    self.variables.push((value.clone(), item.clone()));
                }
            }
            let flow = self.run(body, &item)?;
            self.variables.truncate(inner);
            if flow == Flow::Break {
                break;
            }
        }
        Ok(Flow::On)
    }

    fn value(&mut self, pipeline: &Pipeline, dot: &Value) -> anyhow::Result<Value> {
        let mut piped: Option<Value> = None;
        for command in &pipeline.commands {
            piped = Some(self.command(command, piped, dot)?);
        }
        let value = piped.unwrap_or_default();
        if let Some(name) = pipeline.variables.first() {
            if pipeline.assigns {
                let existing = self.variables.iter_mut().rev().find(|(known, _)| known == name);
                existing.with_context(|| format!("template: undefined variable ${name}"))?.1 =
                    value.clone();
            } else {
                self.variables.push((name.clone(), value.clone()));
            }
        }
        Ok(value)
    }

    fn command(
        &mut self,
        command: &[Expression],
        piped: Option<Value>,
        dot: &Value,
    ) -> anyhow::Result<Value> {
        let Some((first, rest)) = command.split_first() else { bail!("template: empty command") };
        let Expression::Function(name) = first else {
            if !rest.is_empty() || piped.is_some() {
                bail!("template: can't give argument to non-function");
            }
            return self.evaluate(first, dot);
        };
        let mut arguments = Vec::new();
        for argument in rest {
            let value = self.evaluate(argument, dot)?;
            // `and` and `or` stop at the argument that decides.
            let decided = (name == "and" && !truth(&value)) || (name == "or" && truth(&value));
            arguments.push(value);
            if decided {
                return Ok(arguments.pop().unwrap_or_default());
            }
        }
        arguments.extend(piped);
        call(name, &arguments)
    }

    fn evaluate(&mut self, expression: &Expression, dot: &Value) -> anyhow::Result<Value> {
        Ok(match expression {
            Expression::Dot => dot.clone(),
            Expression::Literal(value) => value.clone(),
            Expression::Variable(name) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                found.with_context(|| format!("template: undefined variable ${name}"))?.1.clone()
            }
            Expression::Function(name) => call(name, &[])?,
            Expression::Group(pipeline) => self.value(pipeline, dot)?,
            Expression::Field(base, name) => {
                // The usual path from the dot is walked without copies.
                let owned;
                let base = match base.as_ref() {
                    Expression::Dot => dot,
                    other => {
                        owned = self.evaluate(other, dot)?;
                        &owned
                    }
                };
                match base {
                    Value::Object(fields) => fields.get(name).cloned().unwrap_or_default(),
                    Value::Null => Value::Null,
                    _ => bail!("template: can't evaluate field {name}"),
                }
            }
        })
    }
}
