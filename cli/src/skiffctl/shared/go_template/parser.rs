//! Builds the syntax tree of a template from its tokens.

use anyhow::bail;

use super::lexer::{TemplatePiece, Token, split_into_pieces};
use super::{Expression, TemplateCommandPipeline, TemplateNode};

/// The maximum nesting depth of blocks and of parentheses.
const MAX_NESTING_DEPTH: usize = 100;

pub(super) fn parse(text: &str) -> anyhow::Result<Vec<TemplateNode>> {
    let mut parser = Parser { pieces: split_into_pieces(text)?.into_iter() };
    match parser.parse_nodes(0)? {
        (nodes, TemplateSectionEnd::EndOfTemplate) => Ok(nodes),
        _ => bail!("template: unexpected {{{{end}}}} or {{{{else}}}}"),
    }
}

/// Says what ended a section of a Go template: the end of the whole template, an `{{end}}`, or an
/// `{{else}}`.
enum TemplateSectionEnd {
    EndOfTemplate,
    EndAction,
    /// The parser reached `{{else …}}`. The variant contains the tokens after `else`.
    Else(Vec<Token>),
}

struct Parser {
    pieces: std::vec::IntoIter<TemplatePiece>,
}

impl Parser {
    fn parse_nodes(
        &mut self,
        depth: usize,
    ) -> anyhow::Result<(Vec<TemplateNode>, TemplateSectionEnd)> {
        if depth > MAX_NESTING_DEPTH {
            bail!("template: too many nested blocks");
        }
        let mut nodes = Vec::new();
        while let Some(piece) = self.pieces.next() {
            let tokens = match piece {
                TemplatePiece::Text(text) if text.is_empty() => continue,
                TemplatePiece::Text(text) => {
                    nodes.push(TemplateNode::Text(text));
                    continue;
                }
                TemplatePiece::Action(tokens) => tokens,
            };
            let word = match tokens.first() {
                Some(Token::Word(word)) => word.as_str(),
                _ => "",
            };
            match word {
                "end" => return Ok((nodes, TemplateSectionEnd::EndAction)),
                "else" => return Ok((nodes, TemplateSectionEnd::Else(tokens[1..].to_vec()))),
                "if" | "with" | "range" => nodes.push(self.parse_block(&tokens, depth)?),
                "break" => nodes.push(TemplateNode::Break),
                "continue" => nodes.push(TemplateNode::Continue),
                "define" | "template" | "block" => bail!("template: {word} is not supported"),
                _ => nodes.push(TemplateNode::Print(parse_whole_pipeline(&tokens)?)),
            }
        }
        Ok((nodes, TemplateSectionEnd::EndOfTemplate))
    }

    fn parse_block(&mut self, tokens: &[Token], depth: usize) -> anyhow::Result<TemplateNode> {
        let Some((Token::Word(word), rest)) = tokens.split_first() else {
            bail!("template: expected a block that starts with if, with or range")
        };
        let pipe = parse_whole_pipeline(rest)?;
        let (body, end) = self.parse_nodes(depth + 1)?;
        let otherwise = match end {
            TemplateSectionEnd::EndAction => Vec::new(),
            TemplateSectionEnd::EndOfTemplate => {
                bail!("template: {{{{{word}}}}} without {{{{end}}}}")
            }
            TemplateSectionEnd::Else(rest) if rest.is_empty() => {
                match self.parse_nodes(depth + 1)? {
                    (nodes, TemplateSectionEnd::EndAction) => nodes,
                    _ => bail!("template: {{{{else}}}} without {{{{end}}}}"),
                }
            }
            // `{{else if …}}` starts a nested block that shares its `{{end}}` with the outer block.
            TemplateSectionEnd::Else(rest) => vec![self.parse_block(&rest, depth + 1)?],
        };
        Ok(match word.as_str() {
            "if" => TemplateNode::If(pipe, body, otherwise),
            "with" => TemplateNode::With(pipe, body, otherwise),
            "range" => TemplateNode::Range(pipe, body, otherwise),
            _ => bail!("template: unexpected {word} after else"),
        })
    }
}

fn parse_whole_pipeline(tokens: &[Token]) -> anyhow::Result<TemplateCommandPipeline> {
    let mut reader = PipelineParser { tokens, position: 0, depth: 0 };
    let pipeline = reader.parse_pipeline()?;
    if reader.position < tokens.len() {
        bail!("template: unexpected {:?}", tokens[reader.position]);
    }
    Ok(pipeline)
}

struct PipelineParser<'a> {
    tokens: &'a [Token],
    position: usize,
    depth: usize,
}

impl PipelineParser<'_> {
    fn parse_pipeline(&mut self) -> anyhow::Result<TemplateCommandPipeline> {
        self.depth += 1;
        if self.depth > MAX_NESTING_DEPTH {
            bail!("template: too many nested parentheses");
        }
        let (variables, assigns) = self.parse_declaration();
        let mut commands = Vec::new();
        loop {
            let mut command = Vec::new();
            while let Some(expression) = self.parse_operand()? {
                command.push(expression);
            }
            if command.is_empty() {
                bail!("template: missing value for command");
            }
            commands.push(command);
            match self.tokens.get(self.position) {
                Some(Token::Sign("|")) => self.position += 1,
                _ => break,
            }
        }
        self.depth -= 1;
        Ok(TemplateCommandPipeline { variables, is_assignment: assigns, commands })
    }

    /// Parses an optional prefix such as `$x :=`, `$x =` or `$i, $x :=`. Returns the names of the
    /// variables, and `true` if the prefix is an assignment with `=`.
    fn parse_declaration(&mut self) -> (Vec<String>, bool) {
        use Token::{Sign, Variable};
        let (variables, assigns, length) = match &self.tokens[self.position..] {
            [Variable(name), Sign(sign @ (":=" | "=")), ..] => {
                (vec![name.clone()], *sign == "=", 2)
            }
            [Variable(first), Sign(","), Variable(second), Sign(sign @ (":=" | "=")), ..] => {
                (vec![first.clone(), second.clone()], *sign == "=", 4)
            }
            _ => (Vec::new(), false, 0),
        };
        self.position += length;
        (variables, assigns)
    }

    fn parse_operand(&mut self) -> anyhow::Result<Option<Expression>> {
        let Some(token) = self.tokens.get(self.position) else { return Ok(None) };
        let mut expression = match token {
            Token::Sign("(") => {
                self.position += 1;
                let inner = self.parse_pipeline()?;
                if self.tokens.get(self.position) != Some(&Token::Sign(")")) {
                    bail!("template: unclosed (");
                }
                Expression::Group(Box::new(inner))
            }
            Token::Sign(_) => return Ok(None),
            Token::Word(word) => Expression::Function(word.clone()),
            Token::Dot => Expression::Dot,
            Token::Field(name, _) => Expression::Field(Box::new(Expression::Dot), name.clone()),
            Token::Variable(name) => Expression::Variable(name.clone()),
            Token::Literal(value) => Expression::Literal(value.clone()),
        };
        self.position += 1;
        while let Some(Token::Field(name, false)) = self.tokens.get(self.position) {
            expression = Expression::Field(Box::new(expression), name.clone());
            self.position += 1;
        }
        Ok(Some(expression))
    }
}
