//! Estimates the memory and time that it takes to compile a regular expression.
//!
//! The memory is expressed as a *weight*, whose unit is about 80 bytes. The compiled automaton
//! reads bytes, so a character class with non-ASCII characters needs many states. To ignore case,
//! the compiler visits every character of a class, which takes milliseconds for a large class.

use regex_syntax::ast::{
    Ast, ClassBracketed, ClassSet, ClassSetItem, ClassUnicode, ClassUnicodeKind, Flag, Flags,
    RepetitionKind, RepetitionRange,
};

/// The estimated memory of an empty regular expression after it is compiled, in units of about 80
/// bytes.
const BASE_WEIGHT: usize = 100;
/// The estimated memory for the wildcard `.` in a compiled regular expression, in units of about 80
/// bytes. It also applies to a range with non-ASCII characters, such as `[a-ü]`.
const NON_ASCII_WEIGHT: usize = 16;
/// The weight (estimated memory) of a Unicode class such as `\pL`.
const UNICODE_CLASS_WEIGHT: usize = 600;
/// The upper limit for the memory estimate of a compiled regular expression, in units of about 80
/// bytes. Higher estimates are not needed, because the regex compiler rejects an expression before
/// it becomes this large.
const MAX_WEIGHT: usize = 100_000;
/// The number of all Unicode code points.
const ALL_CODE_POINTS: usize = 0x11_0000;

#[derive(Debug)]
pub(crate) struct RegexCompileCost {
    /// The estimated memory of the compiled automaton, in units of about 80 bytes.
    pub(crate) weight: usize,
    /// The estimated time to compile the pattern, in nanoseconds.
    pub(crate) work: usize,
}

impl RegexCompileCost {
    /// Estimates the effort to compile a pattern of `length` bytes. `tree` is the pattern's syntax
    /// tree, or `None` if the pattern has a syntax error.
    pub(crate) fn estimate(tree: Option<&Ast>, length: usize) -> RegexCompileCost {
        let mut estimator = EffortEstimator { ignores_case: false, work: length * 500 };
        let weight = BASE_WEIGHT + tree.map_or(0, |tree| estimator.tree_weight(tree));
        RegexCompileCost { weight, work: estimator.work.saturating_add(weight * 500) }
    }
}

/// Walks through the syntax tree of a pattern to estimate the effort of compiling it. The recursion
/// is safe, because the parser has limited the depth of the tree.
struct EffortEstimator {
    /// Whether any flag in the pattern so far has turned on case-insensitive matching.
    ignores_case: bool,
    /// The estimated nanoseconds for parsing the regular expression and preparing its character
    /// classes. A class is prepared only once, even if it is repeated as in `[a-z]{100}`.
    work: usize,
}

/// The size of a character class.
#[derive(Clone, Copy)]
struct CharacterClassSize {
    /// The estimated memory of a compiled character class such as `[a-z]`, in units of about 80
    /// bytes.
    weight: usize,
    /// The approximate number of characters that a character class matches, such as 26 for `[a-z]`.
    characters: usize,
}
impl EffortEstimator {
    fn tree_weight(&mut self, tree: &Ast) -> usize {
        let weight = match tree {
            Ast::Empty(_) | Ast::Assertion(_) => 1,
            Ast::Flags(set) => self.visit_flags(&set.flags),
            Ast::Literal(literal) if self.ignores_case => literal.c.len_utf8() * 3,
            Ast::Literal(literal) => literal.c.len_utf8(),
            Ast::Dot(_) => NON_ASCII_WEIGHT,
            Ast::ClassPerl(_) => UNICODE_CLASS_WEIGHT,
            Ast::ClassUnicode(class) => self.unicode_class_size(class).weight,
            Ast::ClassBracketed(class) => self.bracketed_class_size(class).weight,
            Ast::Repetition(repetition) => {
                let times = match repetition.op.kind {
                    RepetitionKind::Range(
                        RepetitionRange::Exactly(most)
                        | RepetitionRange::AtLeast(most)
                        | RepetitionRange::Bounded(_, most),
                    ) => most.max(1) as usize,
                    _ => 1,
                };
                (self.tree_weight(&repetition.ast) + 1).saturating_mul(times)
            }
            Ast::Group(group) => {
                let flags_weight = group.flags().map_or(2, |flags| self.visit_flags(flags));
                flags_weight + self.tree_weight(&group.ast)
            }
            Ast::Alternation(alternation) => self.estimate_memory_of_trees(&alternation.asts),
            Ast::Concat(sequence) => self.estimate_memory_of_trees(&sequence.asts),
        };
        weight.min(MAX_WEIGHT)
    }

    fn estimate_memory_of_trees(&mut self, trees: &[Ast]) -> usize {
        trees.iter().map(|tree| self.tree_weight(tree)).fold(0, usize::saturating_add)
    }

    /// Records whether the flags of a regular expression, such as `(?i)`, turn on case-insensitive
    /// matching. Returns the estimated memory of the compiled flags, which is always 1 unit.
    fn visit_flags(&mut self, flags: &Flags) -> usize {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
        1
    }

    fn unicode_class_size(&mut self, class: &ClassUnicode) -> CharacterClassSize {
        self.work = self.work.saturating_add(100_000);
        // To ignore case, the regex compiler visits the characters of a class. It skips ranges that
        // have no upper-case or lower-case letters. In a Unicode category such as `\pL`, it can
        // skip all long ranges. So the estimate of the compile time counts fewer characters for a
        // category.
        let characters = match &class.kind {
            ClassUnicodeKind::OneLetter(_) => ALL_CODE_POINTS / 16,
            ClassUnicodeKind::Named(name) if name.len() <= 2 => ALL_CODE_POINTS / 16,
            _ => ALL_CODE_POINTS,
        };
        let size = CharacterClassSize { weight: UNICODE_CLASS_WEIGHT, characters };
        self.fold_case_and_negate(size, class.is_negated())
    }

    fn bracketed_class_size(&mut self, class: &ClassBracketed) -> CharacterClassSize {
        let size = self.class_set_size(&class.kind);
        self.fold_case_and_negate(size, class.negated)
    }

    fn class_set_size(&mut self, set: &ClassSet) -> CharacterClassSize {
        match set {
            ClassSet::Item(item) => self.class_item_size(item),
            ClassSet::BinaryOp(operation) => {
                let left = self.class_set_size(&operation.lhs);
                let right = self.class_set_size(&operation.rhs);
                self.fold_case_and_negate(left.union_with(right), false)
            }
        }
    }

    fn class_item_size(&mut self, item: &ClassSetItem) -> CharacterClassSize {
        match item {
            ClassSetItem::Empty(_) => CharacterClassSize::EMPTY,
            ClassSetItem::Literal(literal) => {
                CharacterClassSize { weight: literal.c.len_utf8(), characters: 1 }
            }
            ClassSetItem::Range(range) => {
                let weight = if range.end.c.is_ascii() { 1 } else { NON_ASCII_WEIGHT };
                let characters = (range.end.c as usize).abs_diff(range.start.c as usize) + 1;
                CharacterClassSize { weight, characters }
            }
            ClassSetItem::Ascii(class) => self.fold_case_and_negate(
                CharacterClassSize { weight: 4, characters: 128 },
                class.negated,
            ),
            ClassSetItem::Perl(_) => {
                CharacterClassSize { weight: UNICODE_CLASS_WEIGHT, characters: ALL_CODE_POINTS }
            }
            ClassSetItem::Unicode(class) => self.unicode_class_size(class),
            ClassSetItem::Bracketed(class) => self.bracketed_class_size(class),
            ClassSetItem::Union(members) => {
                let sizes = members.items.iter().map(|item| self.class_item_size(item));
                sizes.fold(CharacterClassSize::EMPTY, CharacterClassSize::union_with)
            }
        }
    }

    /// Updates the estimates for one character class of a regular expression. If the expression
    /// ignores case, this adds the time for finding the other case of each character to
    /// `self.work`. Returns the size of the class, which grows if the class is `negated`.
    ///
    /// The regex compiler also handles case first and negates afterwards, so a class such as `[^a]`
    /// compiles quickly.
    fn fold_case_and_negate(
        &mut self,
        size: CharacterClassSize,
        negated: bool,
    ) -> CharacterClassSize {
        if self.ignores_case {
            self.work = self.work.saturating_add(size.characters * 8);
        }
        if negated {
            CharacterClassSize {
                weight: size.weight + NON_ASCII_WEIGHT,
                characters: ALL_CODE_POINTS,
            }
        } else {
            size
        }
    }
}

impl CharacterClassSize {
    const EMPTY: CharacterClassSize = CharacterClassSize { weight: 0, characters: 0 };

    fn union_with(self, other: CharacterClassSize) -> CharacterClassSize {
        CharacterClassSize {
            weight: (self.weight + other.weight).min(MAX_WEIGHT),
            characters: (self.characters + other.characters).min(ALL_CODE_POINTS),
        }
    }
}
