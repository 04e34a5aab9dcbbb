//! Estimates the memory and time that compiling a regular expression takes.
//!
//! The automaton reads bytes, so a class beyond ASCII needs many states. Ignoring case
//! visits every character of a class, which takes milliseconds for a wide one.

use regex_syntax::ast::{
    Ast, ClassBracketed, ClassSet, ClassSetItem, ClassUnicode, ClassUnicodeKind, Flag, Flags,
    RepetitionKind, RepetitionRange,
};

/// Weight of an empty pattern.
const BASE: usize = 100;
/// Weight of `.` or of a range beyond ASCII.
const WIDE: usize = 16;
/// Weight of a class such as `\pL`.
const TABLE: usize = 600;
/// Weight at which the compiler has given up.
const MAX_WEIGHT: usize = 100_000;
/// Number of all characters.
const ALL: usize = 0x11_0000;

#[derive(Debug)]
pub(crate) struct Effort {
    /// Memory of the automaton, in units of about 80 bytes.
    pub(crate) weight: usize,
    /// Time in nanoseconds.
    pub(crate) work: usize,
}

impl Effort {
    /// The effort for a pattern of `length` bytes. One with a syntax error has no tree.
    pub(crate) fn of(tree: Option<&Ast>, length: usize) -> Effort {
        let mut walk = Walk { ignores_case: false, work: length * 500 };
        let weight = BASE + tree.map_or(0, |tree| walk.weight(tree));
        Effort { weight, work: walk.work.saturating_add(weight * 500) }
    }
}

/// The parser has limited the depth. Methods for classes return the weight and the number of
/// characters.
struct Walk {
    /// Whether any flag so far has asked for it.
    ignores_case: bool,
    /// Work for classes, which repetitions do not multiply.
    work: usize,
}

impl Walk {
    fn weight(&mut self, tree: &Ast) -> usize {
        let weight = match tree {
            Ast::Empty(_) | Ast::Assertion(_) => 1,
            Ast::Flags(set) => self.flags(&set.flags),
            Ast::Literal(literal) if self.ignores_case => literal.c.len_utf8() * 3,
            Ast::Literal(literal) => literal.c.len_utf8(),
            Ast::Dot(_) => WIDE,
            Ast::ClassPerl(_) => TABLE,
            Ast::ClassUnicode(class) => self.table(class).0,
            Ast::ClassBracketed(class) => self.bracketed(class).0,
            Ast::Repetition(repetition) => {
                let times = match repetition.op.kind {
                    RepetitionKind::Range(
                        RepetitionRange::Exactly(most)
                        | RepetitionRange::AtLeast(most)
                        | RepetitionRange::Bounded(_, most),
                    ) => most.max(1) as usize,
                    _ => 1,
                };
                (self.weight(&repetition.ast) + 1).saturating_mul(times)
            }
            Ast::Group(group) => {
                group.flags().map_or(2, |flags| self.flags(flags)) + self.weight(&group.ast)
            }
            Ast::Alternation(all) => self.sum(&all.asts),
            Ast::Concat(all) => self.sum(&all.asts),
        };
        weight.min(MAX_WEIGHT)
    }

    fn sum(&mut self, trees: &[Ast]) -> usize {
        trees.iter().map(|tree| self.weight(tree)).fold(0, usize::saturating_add)
    }

    fn flags(&mut self, flags: &Flags) -> usize {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
        1
    }

    fn table(&mut self, class: &ClassUnicode) -> (usize, usize) {
        self.work = self.work.saturating_add(100_000);
        // Ranges without cased letters are skipped, and categories have no other long ones.
        let characters = match &class.kind {
            ClassUnicodeKind::OneLetter(_) => ALL / 16,
            ClassUnicodeKind::Named(name) if name.len() <= 2 => ALL / 16,
            _ => ALL,
        };
        self.close((TABLE, characters), class.is_negated())
    }

    fn bracketed(&mut self, class: &ClassBracketed) -> (usize, usize) {
        let inner = self.set(&class.kind);
        self.close(inner, class.negated)
    }

    fn set(&mut self, set: &ClassSet) -> (usize, usize) {
        match set {
            ClassSet::Item(item) => self.item(item),
            ClassSet::BinaryOp(both) => {
                let inner = joined(self.set(&both.lhs), self.set(&both.rhs));
                self.close(inner, false)
            }
        }
    }

    fn item(&mut self, item: &ClassSetItem) -> (usize, usize) {
        match item {
            ClassSetItem::Empty(_) => (0, 0),
            ClassSetItem::Literal(literal) => (literal.c.len_utf8(), 1),
            ClassSetItem::Range(range) => {
                let weight = if range.end.c.is_ascii() { 1 } else { WIDE };
                (weight, (range.end.c as usize).abs_diff(range.start.c as usize) + 1)
            }
            ClassSetItem::Ascii(class) => self.close((4, 128), class.negated),
            ClassSetItem::Perl(_) => (TABLE, ALL),
            ClassSetItem::Unicode(class) => self.table(class),
            ClassSetItem::Bracketed(class) => self.bracketed(class),
            ClassSetItem::Union(all) => {
                all.items.iter().map(|item| self.item(item)).fold((0, 0), joined)
            }
        }
    }

    /// Ends a class. Case is folded before the negation, so `[^a]` is quick.
    fn close(&mut self, (weight, characters): (usize, usize), negated: bool) -> (usize, usize) {
        if self.ignores_case {
            self.work = self.work.saturating_add(characters * 8);
        }
        if negated { (weight + WIDE, ALL) } else { (weight, characters) }
    }
}

fn joined(a: (usize, usize), b: (usize, usize)) -> (usize, usize) {
    ((a.0 + b.0).min(MAX_WEIGHT), (a.1 + b.1).min(ALL))
}
