//! Executes a parsed template, including its control flow, variables and pipelines.

use anyhow::{Context, bail};
use serde_json::Value;

use super::functions::{call_function, format_result, is_truthy};
use super::{Expression, TemplateCommandPipeline, TemplateNode};

pub(super) fn render(nodes: &[TemplateNode], root: &Value) -> anyhow::Result<String> {
    let mut scope =
        Renderer { variables: vec![(String::new(), root.clone())], output: String::new() };
    scope.render_nodes(nodes, root)?;
    Ok(scope.output)
}

/// Says how a Go template continues after one of its sections was rendered. It continues normally,
/// or with a `{{break}}` or `{{continue}}` of the enclosing `{{range}}` loop.
#[derive(PartialEq)]
enum LoopControl {
    Normal,
    Break,
    Continue,
}

struct Renderer {
    variables: Vec<(String, Value)>,
    output: String,
}

impl Renderer {
    fn render_nodes(&mut self, nodes: &[TemplateNode], dot: &Value) -> anyhow::Result<LoopControl> {
        let outer_variable_count = self.variables.len();
        let mut flow = LoopControl::Normal;
        for node in nodes {
            flow = match node {
                TemplateNode::Text(text) => {
                    self.output.push_str(text);
                    LoopControl::Normal
                }
                TemplateNode::Print(pipeline) => {
                    let value = self.evaluate_pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.output.push_str(&format_result(&value));
                    }
                    LoopControl::Normal
                }
                TemplateNode::If(pipeline, body, otherwise) => {
                    let variable_count = self.variables.len();
                    let is_true = is_truthy(&self.evaluate_pipeline(pipeline, dot)?);
                    let flow = self.render_nodes(if is_true { body } else { otherwise }, dot)?;
                    self.variables.truncate(variable_count);
                    flow
                }
                TemplateNode::With(pipeline, body, otherwise) => {
                    let variable_count = self.variables.len();
                    let value = self.evaluate_pipeline(pipeline, dot)?;
                    let flow = if is_truthy(&value) {
                        self.render_nodes(body, &value)?
                    } else {
                        self.render_nodes(otherwise, dot)?
                    };
                    self.variables.truncate(variable_count);
                    flow
                }
                TemplateNode::Range(pipeline, body, otherwise) => {
                    self.render_range_loop(pipeline, body, otherwise, dot)?
                }
                TemplateNode::Break => LoopControl::Break,
                TemplateNode::Continue => LoopControl::Continue,
            };
            if flow != LoopControl::Normal {
                break;
            }
        }
        self.variables.truncate(outer_variable_count);
        Ok(flow)
    }

    fn render_range_loop(
        &mut self,
        pipeline: &TemplateCommandPipeline,
        body: &[TemplateNode],
        otherwise: &[TemplateNode],
        dot: &Value,
    ) -> anyhow::Result<LoopControl> {
        let without_variables =
            TemplateCommandPipeline { variables: Vec::new(), ..pipeline.clone() };
        let items: Vec<(Value, Value)> = match self.evaluate_pipeline(&without_variables, dot)? {
            Value::Array(items) => {
                items.into_iter().enumerate().map(|(index, item)| (index.into(), item)).collect()
            }
            Value::Object(fields) => {
                let mut fields: Vec<_> =
                    fields.into_iter().map(|(key, value)| (Value::from(key), value)).collect();
                fields.sort_by(|left, right| left.0.as_str().cmp(&right.0.as_str()));
                fields
            }
            Value::Null => Vec::new(),
            other => bail!("template: range can't iterate over {}", format_result(&other)),
        };
        if items.is_empty() {
            return self.render_nodes(otherwise, dot);
        }
        for (key, item) in items {
            let variable_count = self.variables.len();
            match pipeline.variables.as_slice() {
                [] => {}
                [value] => self.variables.push((value.clone(), item.clone())),
                [index, value, ..] => {
                    self.variables.push((index.clone(), key));
                    self.variables.push((value.clone(), item.clone()));
                }
            }
            let flow = self.render_nodes(body, &item)?;
            self.variables.truncate(variable_count);
            if flow == LoopControl::Break {
                break;
            }
        }
        Ok(LoopControl::Normal)
    }

    fn evaluate_pipeline(
        &mut self,
        pipeline: &TemplateCommandPipeline,
        dot: &Value,
    ) -> anyhow::Result<Value> {
        let mut piped: Option<Value> = None;
        for command in &pipeline.commands {
            piped = Some(self.evaluate_command(command, piped, dot)?);
        }
        let value = piped.unwrap_or_default();
        if let Some(name) = pipeline.variables.first() {
            if pipeline.is_assignment {
                let existing = self.variables.iter_mut().rev().find(|(known, _)| known == name);
                let (_, stored) =
                    existing.with_context(|| format!("template: undefined variable ${name}"))?;
                *stored = value.clone();
            } else {
                self.variables.push((name.clone(), value.clone()));
            }
        }
        Ok(value)
    }

    fn evaluate_command(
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
            return self.evaluate_expression(first, dot);
        };
        let mut arguments = Vec::new();
        for argument in rest {
            let value = self.evaluate_expression(argument, dot)?;
            // `and` and `or` short-circuit: they return the first argument that decides the result.
            let decided =
                (name == "and" && !is_truthy(&value)) || (name == "or" && is_truthy(&value));
            arguments.push(value);
            if decided {
                return Ok(arguments.pop().unwrap_or_default());
            }
        }
        arguments.extend(piped);
        call_function(name, &arguments)
    }

    fn evaluate_expression(
        &mut self,
        expression: &Expression,
        dot: &Value,
    ) -> anyhow::Result<Value> {
        Ok(match expression {
            Expression::Dot => dot.clone(),
            Expression::Literal(value) => value.clone(),
            Expression::Variable(name) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                found.with_context(|| format!("template: undefined variable ${name}"))?.1.clone()
            }
            Expression::Function(name) => call_function(name, &[])?,
            Expression::Group(pipeline) => self.evaluate_pipeline(pipeline, dot)?,
            Expression::Field(base, name) => {
                // In a Go template, `.` (the dot) is the current value, and most fields are read
                // directly from it, as in `.metadata`. Borrow the current value in that case, so
                // that the whole object is not cloned.
                let owned;
                let base = match base.as_ref() {
                    Expression::Dot => dot,
                    other => {
                        owned = self.evaluate_expression(other, dot)?;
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
