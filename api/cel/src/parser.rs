//! Parser: turns the source of an expression into a syntax tree, and limits the depth of that tree.

use crate::ast::{Expr, ExprKind, ListElement, MapLiteralEntry, MessageField};
use crate::lexer::{Lexer, SyntaxError, Token};
use crate::value::Constant;

/// The maximum nesting depth of an expression. Kubernetes allows 250 levels. But each level uses
/// some of a thread's stack, and real expressions have only about a dozen levels.
const MAX_DEPTH: usize = 100;

/// The maximum length of an expression in characters. Kubernetes has the same limit.
const MAX_LENGTH: usize = 100_000;

/// Reserved words, which cannot be used as the name of a variable.
pub(crate) const RESERVED_WORDS: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The binary operators except `&&` and `||`. Each entry has the operator's symbol, its precedence,
/// and the name of the function that implements it.
const BINARY_OPERATORS: [(&str, u8, &str); 12] = [
    ("==", 1, "_==_"),
    ("!=", 1, "_!=_"),
    ("<", 1, "_<_"),
    ("<=", 1, "_<=_"),
    (">", 1, "_>_"),
    (">=", 1, "_>=_"),
    ("in", 1, "@in"),
    ("+", 2, "_+_"),
    ("-", 2, "_-_"),
    ("*", 3, "_*_"),
    ("/", 3, "_/_"),
    ("%", 3, "_%_"),
];

/// Parses a whole expression.
pub(crate) fn parse_expression(source: &str) -> Result<Expr<'_>, SyntaxError> {
    // A string never has more characters than bytes, so only a long source needs the slower count
    // of its characters.
    if source.len() > MAX_LENGTH && source.chars().count() > MAX_LENGTH {
        return Err((0, format!("expression code point size exceeds limit: {MAX_LENGTH}")));
    }
    let mut lexer = Lexer::new(source);
    let (offset, token) = lexer.next_token()?;
    let mut parser = Parser { lexer, token_offset: offset, token, nesting: 0 };
    let expr = parser.parse_conditional()?;
    match parser.token {
        Token::End => Ok(expr),
        _ => Err(parser.unexpected_token_error("end of expression")),
    }
}

struct Parser<'s> {
    lexer: Lexer<'s>,
    /// The next token to parse.
    token: Token<'s>,
    /// The byte offset of `token` in the source.
    token_offset: usize,
    /// The number of expressions around the one that is being parsed.
    nesting: usize,
}

type ParseResult<'s> = Result<Expr<'s>, SyntaxError>;

impl<'s> Parser<'s> {
    /// Consumes the next token and returns it.
    fn consume_token(&mut self) -> Result<Token<'s>, SyntaxError> {
        let (offset, token) = self.lexer.next_token()?;
        self.token_offset = offset;
        Ok(std::mem::replace(&mut self.token, token))
    }

    /// Consumes the next token if it is `symbol`. Returns whether the token was consumed.
    fn consume_if_symbol(&mut self, symbol: &str) -> Result<bool, SyntaxError> {
        let is_match = matches!(self.token, Token::Symbol(next) if next == symbol);
        if is_match {
            self.consume_token()?;
        }
        Ok(is_match)
    }

    fn expect_symbol(&mut self, symbol: &str) -> Result<(), SyntaxError> {
        if self.consume_if_symbol(symbol)? {
            Ok(())
        } else {
            Err(self.unexpected_token_error(&format!("'{symbol}'")))
        }
    }

    fn unexpected_token_error(&self, expected: &str) -> SyntaxError {
        let found = match &self.token {
            Token::End => "<EOF>".to_owned(),
            Token::Ident(name) => (*name).to_owned(),
            Token::Symbol(symbol) => (*symbol).to_owned(),
            Token::Integer(number) => number.to_string(),
            Token::Literal(_) => "literal".to_owned(),
        };
        (
            self.token_offset,
            format!("Syntax error: mismatched input '{found}' expecting {expected}"),
        )
    }

    /// Parses an expression. The operator with the lowest precedence is `condition ? a : b`.
    fn parse_conditional(&mut self) -> ParseResult<'s> {
        self.nesting += 1;
        if self.nesting > MAX_DEPTH {
            return Err(recursion_limit_error(self.token_offset));
        }
        let condition = self.parse_logical_or()?;
        let offset = self.token_offset;
        let expr = if self.consume_if_symbol("?")? {
            let if_true = self.parse_logical_or()?;
            self.expect_symbol(":")?;
            let if_false = self.parse_conditional()?;
            new_call_node(offset, "_?_:_", None, vec![condition, if_true, if_false])?
        } else {
            condition
        };
        self.nesting -= 1;
        Ok(expr)
    }

    fn parse_logical_or(&mut self) -> ParseResult<'s> {
        self.parse_logical_terms("||", ExprKind::Or, Self::parse_logical_and)
    }

    fn parse_logical_and(&mut self) -> ParseResult<'s> {
        self.parse_logical_terms("&&", ExprKind::And, |parser| parser.parse_binary_operators(1))
    }
    /// Parses terms that are joined by `symbol`, which is `&&` or `||`. All terms become children
    /// of one node, so even a long chain adds only one level to the tree.
    fn parse_logical_terms(
        &mut self,
        symbol: &str,
        kind: fn(Vec<Expr<'s>>) -> ExprKind<'s>,
        parse_term: fn(&mut Self) -> ParseResult<'s>,
    ) -> ParseResult<'s> {
        let first = parse_term(self)?;
        let offset = self.token_offset;
        if !self.consume_if_symbol(symbol)? {
            return Ok(first);
        }
        let mut terms = vec![first, parse_term(self)?];
        while self.consume_if_symbol(symbol)? {
            terms.push(parse_term(self)?);
        }
        let depth = greatest_depth(&terms);
        new_node_within_depth_limit(offset, depth, kind(terms))
    }

    /// Parses a chain of binary operators that have at least this `precedence`. All binary
    /// operators are left-associative.
    fn parse_binary_operators(&mut self, precedence: u8) -> ParseResult<'s> {
        let mut left = self.parse_unary_operators()?;
        while let Token::Symbol(symbol) = self.token
            && let Some((_, level, function)) = BINARY_OPERATORS
                .iter()
                .find(|(name, level, _)| *name == symbol && *level >= precedence)
        {
            let offset = self.token_offset;
            self.consume_token()?;
            let right = self.parse_binary_operators(level + 1)?;
            left = new_call_node(offset, function, None, vec![left, right])?;
        }
        Ok(left)
    }

    fn parse_unary_operators(&mut self) -> ParseResult<'s> {
        for (symbol, function) in [("!", "!_"), ("-", "-_")] {
            let offset = self.token_offset;
            let mut count = 0;
            while self.consume_if_symbol(symbol)? {
                count += 1;
            }
            if count == 0 {
                continue;
            }
            if symbol == "-"
                && let Token::Integer(number) = self.token
            {
                self.consume_token()?;
                let negative = 0i64.checked_sub_unsigned(number);
                let number = if count % 2 == 1 { negative } else { i64::try_from(number).ok() };
                let number = number.ok_or((offset, "invalid int literal".to_owned()))?;
                return self.parse_member_accesses(new_node_within_depth_limit(
                    offset,
                    0,
                    ExprKind::Literal(Constant::Int(number)),
                )?);
            }
            self.nesting += 1;
            if self.nesting > MAX_DEPTH {
                return Err(recursion_limit_error(offset));
            }
            let operand = self.parse_unary_operators()?;
            self.nesting -= 1;
            // An even number of `!` or `-` operators cancels out.
            return if count % 2 == 0 {
                Ok(operand)
            } else {
                new_call_node(offset, function, None, vec![operand])
            };
        }
        let primary = self.parse_primary_expression()?;
        self.parse_member_accesses(primary)
    }

    /// Parses everything that is appended to `operand`: field selections, indexes, method calls,
    /// and the `{...}` that constructs a typed object.
    fn parse_member_accesses(&mut self, mut operand: Expr<'s>) -> ParseResult<'s> {
        loop {
            let offset = self.token_offset;
            if self.consume_if_symbol(".")? {
                let optional = self.consume_if_symbol("?")?;
                let field = self.expect_identifier()?;
                let parenthesis_offset = self.token_offset;
                if !optional && self.consume_if_symbol("(")? {
                    let args = self.parse_arguments(")")?;
                    operand = new_call_node(parenthesis_offset, field, Some(operand), args)?;
                } else {
                    let depth = operand.depth;
                    let selection =
                        ExprKind::Select { operand: Box::new(operand), field, optional };
                    operand = new_node_within_depth_limit(offset, depth, selection)?;
                }
            } else if self.consume_if_symbol("[")? {
                let function = if self.consume_if_symbol("?")? { "_[?_]" } else { "_[_]" };
                let index = self.parse_conditional()?;
                self.expect_symbol("]")?;
                operand = new_call_node(offset, function, None, vec![operand, index])?;
            } else if matches!(self.token, Token::Symbol("{"))
                && let Some(name) = operand.qualified_name()
            {
                self.consume_token()?;
                operand = self.parse_message_literal(offset, name)?;
            } else {
                return Ok(operand);
            }
        }
    }

    fn expect_identifier(&mut self) -> Result<&'s str, SyntaxError> {
        match self.token {
            Token::Ident(name) => {
                self.consume_token()?;
                Ok(name)
            }
            _ => Err(self.unexpected_token_error("IDENTIFIER")),
        }
    }

    /// Parses a call's comma-separated arguments, up to and including the closing bracket `close`.
    fn parse_arguments(&mut self, close: &str) -> Result<Vec<Expr<'s>>, SyntaxError> {
        let mut args = Vec::new();
        while !self.consume_if_symbol(close)? {
            args.push(self.parse_conditional()?);
            if !self.consume_if_symbol(",")? {
                self.expect_symbol(close)?;
                break;
            }
        }
        Ok(args)
    }

    /// Parses a literal, an identifier, a call of a global function, or an expression in
    /// parentheses.
    fn parse_primary_expression(&mut self) -> ParseResult<'s> {
        let offset = self.token_offset;
        match self.consume_token()? {
            Token::Literal(constant) => {
                new_node_within_depth_limit(offset, 0, ExprKind::Literal(constant))
            }
            Token::Integer(number) => match i64::try_from(number) {
                Ok(number) => {
                    new_node_within_depth_limit(offset, 0, ExprKind::Literal(Constant::Int(number)))
                }
                Err(_) => Err((offset, "invalid int literal".into())),
            },
            Token::Symbol("(") => {
                let inner = self.parse_conditional()?;
                self.expect_symbol(")")?;
                Ok(inner)
            }
            Token::Symbol("[") => self.parse_list_literal(offset),
            Token::Symbol("{") => self.parse_map_literal(offset),
            // In CEL, a leading dot looks up a name in the root namespace. Skiff has no other
            // namespace, so the dot is skipped.
            Token::Symbol(".") => {
                let name = self.expect_identifier()?;
                self.parse_identifier_or_call(offset, name)
            }
            Token::Ident(name) => self.parse_identifier_or_call(offset, name),
            token => {
                self.token = token;
                self.token_offset = offset;
                Err(self.unexpected_token_error("an expression"))
            }
        }
    }

    fn parse_identifier_or_call(&mut self, offset: usize, name: &'s str) -> ParseResult<'s> {
        if RESERVED_WORDS.contains(&name) {
            return Err((offset, format!("reserved identifier: {name}")));
        }
        let parenthesis_offset = self.token_offset;
        if self.consume_if_symbol("(")? {
            let args = self.parse_arguments(")")?;
            return new_call_node(parenthesis_offset, name, None, args);
        }
        new_node_within_depth_limit(offset, 0, ExprKind::Ident(name))
    }

    fn parse_list_literal(&mut self, offset: usize) -> ParseResult<'s> {
        let mut elements = Vec::new();
        let mut depth = 0;
        while !self.consume_if_symbol("]")? {
            let optional = self.consume_if_symbol("?")?;
            let value = self.parse_conditional()?;
            depth = depth.max(value.depth);
            elements.push(ListElement { value, optional });
            if !self.consume_if_symbol(",")? {
                self.expect_symbol("]")?;
                break;
            }
        }
        new_node_within_depth_limit(offset, depth, ExprKind::List(elements))
    }

    fn parse_map_literal(&mut self, offset: usize) -> ParseResult<'s> {
        let mut entries = Vec::new();
        let mut depth = 0;
        while !self.consume_if_symbol("}")? {
            let optional = self.consume_if_symbol("?")?;
            let key = self.parse_conditional()?;
            self.expect_symbol(":")?;
            let value = self.parse_conditional()?;
            depth = depth.max(key.depth).max(value.depth);
            entries.push(MapLiteralEntry { key, value, optional });
            if !self.consume_if_symbol(",")? {
                self.expect_symbol("}")?;
                break;
            }
        }
        new_node_within_depth_limit(offset, depth, ExprKind::Map(entries))
    }

    fn parse_message_literal(&mut self, offset: usize, name: String) -> ParseResult<'s> {
        let mut fields = Vec::new();
        let mut depth = 0;
        while !self.consume_if_symbol("}")? {
            let optional = self.consume_if_symbol("?")?;
            let field = self.expect_identifier()?;
            self.expect_symbol(":")?;
            let value = self.parse_conditional()?;
            depth = depth.max(value.depth);
            fields.push(MessageField { name: field, value, optional });
            if !self.consume_if_symbol(",")? {
                self.expect_symbol("}")?;
                break;
            }
        }
        new_node_within_depth_limit(offset, depth, ExprKind::Message { name, fields })
    }
}

fn greatest_depth(exprs: &[Expr<'_>]) -> usize {
    exprs.iter().map(|expr| expr.depth).max().unwrap_or(0)
}

fn new_call_node<'s>(
    offset: usize,
    function: &'s str,
    target: Option<Expr<'s>>,
    args: Vec<Expr<'s>>,
) -> ParseResult<'s> {
    let depth = greatest_depth(&args).max(target.as_ref().map_or(0, |target| target.depth));
    new_node_within_depth_limit(
        offset,
        depth,
        ExprKind::Call { function, target: target.map(Box::new), args },
    )
}

fn new_node_within_depth_limit(
    offset: usize,
    depth_below: usize,
    kind: ExprKind<'_>,
) -> ParseResult<'_> {
    if depth_below >= MAX_DEPTH {
        return Err(recursion_limit_error(offset));
    }
    Ok(Expr { kind, offset, depth: depth_below + 1 })
}

fn recursion_limit_error(offset: usize) -> SyntaxError {
    (offset, format!("expression recursion limit exceeded: {MAX_DEPTH}"))
}
