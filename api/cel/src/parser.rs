//! Parser: turns the source of an expression into a tree of bounded depth.

use crate::ast::{Element, Entry, Expr, Field, Kind};
use crate::lexer::{Lexer, SyntaxError, Token};
use crate::value::Constant;

/// Levels of an expression. Upstream allows 250, but each level takes some of a thread's
/// stack, and expressions in use have a dozen.
const MAX_DEPTH: usize = 100;

/// Length of an expression that upstream's parser allows, in characters.
const MAX_LENGTH: usize = 100_000;

/// Words that may not name a variable.
pub(crate) const RESERVED: [&str; 17] = [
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

/// Binary operators except `&&` and `||`, with their precedence and function.
const BINARY: [(&str, u8, &str); 12] = [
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
pub(crate) fn parse(source: &str) -> Result<Expr<'_>, SyntaxError> {
    // A character has at most four bytes, so that counting is rarely needed.
    if source.len() > MAX_LENGTH && source.chars().count() > MAX_LENGTH {
        return Err((0, format!("expression code point size exceeds limit: {MAX_LENGTH}")));
    }
    let mut lexer = Lexer::new(source);
    let (at, token) = lexer.next()?;
    let mut parser = Parser { lexer, at, token, nesting: 0 };
    let expr = parser.expression()?;
    match parser.token {
        Token::End => Ok(expr),
        _ => Err(parser.unexpected("end of expression")),
    }
}

struct Parser<'s> {
    lexer: Lexer<'s>,
    /// The next token and its offset.
    token: Token<'s>,
    at: usize,
    /// Expressions around the current one.
    nesting: usize,
}

type Parsed<'s> = Result<Expr<'s>, SyntaxError>;

impl<'s> Parser<'s> {
    fn advance(&mut self) -> Result<Token<'s>, SyntaxError> {
        let (at, token) = self.lexer.next()?;
        self.at = at;
        Ok(std::mem::replace(&mut self.token, token))
    }

    fn take(&mut self, symbol: &str) -> Result<bool, SyntaxError> {
        let found = matches!(self.token, Token::Symbol(next) if next == symbol);
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn expect(&mut self, symbol: &str) -> Result<(), SyntaxError> {
        if self.take(symbol)? { Ok(()) } else { Err(self.unexpected(&format!("'{symbol}'"))) }
    }

    fn unexpected(&self, expected: &str) -> SyntaxError {
        let found = match &self.token {
            Token::End => "<EOF>".to_owned(),
            Token::Ident(name) => (*name).to_owned(),
            Token::Symbol(symbol) => (*symbol).to_owned(),
            Token::Integer(number) => number.to_string(),
            Token::Literal(_) => "literal".to_owned(),
        };
        (self.at, format!("Syntax error: mismatched input '{found}' expecting {expected}"))
    }

    /// An expression, with `condition ? a : b` at the top.
    fn expression(&mut self) -> Parsed<'s> {
        self.nesting += 1;
        if self.nesting > MAX_DEPTH {
            return Err(too_deep(self.at));
        }
        let condition = self.terms("||", Kind::Or, |parser| {
            parser.terms("&&", Kind::And, |parser| parser.binary(1))
        })?;
        let at = self.at;
        let expr = if self.take("?")? {
            let yes = self.terms("||", Kind::Or, |parser| {
                parser.terms("&&", Kind::And, |parser| parser.binary(1))
            })?;
            self.expect(":")?;
            let no = self.expression()?;
            call(at, "_?_:_", None, vec![condition, yes, no])?
        } else {
            condition
        };
        self.nesting -= 1;
        Ok(expr)
    }

    /// Terms joined by `&&` or `||`. However many there are, they nest once.
    fn terms(
        &mut self,
        symbol: &str,
        kind: fn(Vec<Expr<'s>>) -> Kind<'s>,
        term: fn(&mut Self) -> Parsed<'s>,
    ) -> Parsed<'s> {
        let first = term(self)?;
        let at = self.at;
        if !self.take(symbol)? {
            return Ok(first);
        }
        let mut terms = vec![first, term(self)?];
        while self.take(symbol)? {
            terms.push(term(self)?);
        }
        let depth = deepest(&terms);
        node(at, depth, kind(terms))
    }

    /// Binary operators of at least this precedence; all are left-associative.
    fn binary(&mut self, precedence: u8) -> Parsed<'s> {
        let mut left = self.unary()?;
        while let Token::Symbol(symbol) = self.token
            && let Some((_, level, function)) =
                BINARY.iter().find(|(name, level, _)| *name == symbol && *level >= precedence)
        {
            let at = self.at;
            self.advance()?;
            let right = self.binary(level + 1)?;
            left = call(at, function, None, vec![left, right])?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed<'s> {
        for (symbol, function) in [("!", "!_"), ("-", "-_")] {
            let at = self.at;
            let mut count = 0;
            while self.take(symbol)? {
                count += 1;
            }
            if count == 0 {
                continue;
            }
            if symbol == "-"
                && let Token::Integer(number) = self.token
            {
                self.advance()?;
                let negative = 0i64.checked_sub_unsigned(number);
                let number = if count % 2 == 1 { negative } else { i64::try_from(number).ok() };
                let number = number.ok_or((at, "invalid int literal".to_owned()))?;
                return self.members(node(at, 0, Kind::Literal(Constant::Int(number)))?);
            }
            self.nesting += 1;
            if self.nesting > MAX_DEPTH {
                return Err(too_deep(at));
            }
            let operand = self.unary()?;
            self.nesting -= 1;
            // An even number of signs cancels out.
            return if count % 2 == 0 {
                Ok(operand)
            } else {
                call(at, function, None, vec![operand])
            };
        }
        let primary = self.primary()?;
        self.members(primary)
    }

    /// Selections, indexes, method calls and message literals after `operand`.
    fn members(&mut self, mut operand: Expr<'s>) -> Parsed<'s> {
        loop {
            let at = self.at;
            if self.take(".")? {
                let optional = self.take("?")?;
                let field = self.name()?;
                let open = self.at;
                if !optional && self.take("(")? {
                    let args = self.arguments(")")?;
                    operand = call(open, field, Some(operand), args)?;
                } else {
                    let depth = operand.depth;
                    let operand_of = Kind::Select { operand: Box::new(operand), field, optional };
                    operand = node(at, depth, operand_of)?;
                }
            } else if self.take("[")? {
                let function = if self.take("?")? { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                operand = call(at, function, None, vec![operand, index])?;
            } else if matches!(self.token, Token::Symbol("{"))
                && let Some(name) = operand.qualified_name()
            {
                self.advance()?;
                operand = self.message(at, name)?;
            } else {
                return Ok(operand);
            }
        }
    }

    fn name(&mut self) -> Result<&'s str, SyntaxError> {
        match self.token {
            Token::Ident(name) => {
                self.advance()?;
                Ok(name)
            }
            _ => Err(self.unexpected("IDENTIFIER")),
        }
    }

    /// Expressions up to the closing bracket.
    fn arguments(&mut self, close: &str) -> Result<Vec<Expr<'s>>, SyntaxError> {
        let mut args = Vec::new();
        while !self.take(close)? {
            args.push(self.expression()?);
            if !self.take(",")? {
                self.expect(close)?;
                break;
            }
        }
        Ok(args)
    }

    fn primary(&mut self) -> Parsed<'s> {
        let at = self.at;
        match self.advance()? {
            Token::Literal(constant) => node(at, 0, Kind::Literal(constant)),
            Token::Integer(number) => match i64::try_from(number) {
                Ok(number) => node(at, 0, Kind::Literal(Constant::Int(number))),
                Err(_) => Err((at, "invalid int literal".into())),
            },
            Token::Symbol("(") => {
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Symbol("[") => self.list(at),
            Token::Symbol("{") => self.map(at),
            // A leading dot asks for the outermost scope, which is the only one.
            Token::Symbol(".") => {
                let name = self.name()?;
                self.ident(at, name)
            }
            Token::Ident(name) => self.ident(at, name),
            token => {
                self.token = token;
                self.at = at;
                Err(self.unexpected("an expression"))
            }
        }
    }

    fn ident(&mut self, at: usize, name: &'s str) -> Parsed<'s> {
        if RESERVED.contains(&name) {
            return Err((at, format!("reserved identifier: {name}")));
        }
        let open = self.at;
        if self.take("(")? {
            let args = self.arguments(")")?;
            return call(open, name, None, args);
        }
        node(at, 0, Kind::Ident(name))
    }

    fn list(&mut self, at: usize) -> Parsed<'s> {
        let mut elements = Vec::new();
        let mut depth = 0;
        while !self.take("]")? {
            let optional = self.take("?")?;
            let value = self.expression()?;
            depth = depth.max(value.depth);
            elements.push(Element { value, optional });
            if !self.take(",")? {
                self.expect("]")?;
                break;
            }
        }
        node(at, depth, Kind::List(elements))
    }

    fn map(&mut self, at: usize) -> Parsed<'s> {
        let mut entries = Vec::new();
        let mut depth = 0;
        while !self.take("}")? {
            let optional = self.take("?")?;
            let key = self.expression()?;
            self.expect(":")?;
            let value = self.expression()?;
            depth = depth.max(key.depth).max(value.depth);
            entries.push(Entry { key, value, optional });
            if !self.take(",")? {
                self.expect("}")?;
                break;
            }
        }
        node(at, depth, Kind::Map(entries))
    }

    fn message(&mut self, at: usize, name: String) -> Parsed<'s> {
        let mut fields = Vec::new();
        let mut depth = 0;
        while !self.take("}")? {
            let optional = self.take("?")?;
            let field = self.name()?;
            self.expect(":")?;
            let value = self.expression()?;
            depth = depth.max(value.depth);
            fields.push(Field { name: field, value, optional });
            if !self.take(",")? {
                self.expect("}")?;
                break;
            }
        }
        node(at, depth, Kind::Message { name, fields })
    }
}

fn deepest(exprs: &[Expr<'_>]) -> usize {
    exprs.iter().map(|expr| expr.depth).max().unwrap_or(0)
}

fn call<'s>(
    at: usize,
    function: &'s str,
    target: Option<Expr<'s>>,
    args: Vec<Expr<'s>>,
) -> Parsed<'s> {
    let depth = deepest(&args).max(target.as_ref().map_or(0, |target| target.depth));
    node(at, depth, Kind::Call { function, target: target.map(Box::new), args })
}

fn node(at: usize, depth_below: usize, kind: Kind<'_>) -> Parsed<'_> {
    if depth_below >= MAX_DEPTH {
        return Err(too_deep(at));
    }
    Ok(Expr { kind, at, depth: depth_below + 1 })
}

fn too_deep(at: usize) -> SyntaxError {
    (at, format!("expression recursion limit exceeded: {MAX_DEPTH}"))
}
