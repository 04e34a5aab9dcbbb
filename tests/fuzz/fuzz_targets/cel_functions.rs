//! Fuzzes CEL's functions with calls that are generated from the table of functions. Most arguments
//! have the type that the function expects, but some have another type. Each argument is wrapped in
//! `dyn`, so that it passes the type checker.

#![cfg_attr(not(test), no_main)]

use std::rc::Rc;
use std::sync::LazyLock;

use skiff_api::expressions::admission::{self, Data, Options, Scope};
use skiff_api::expressions::authorizer::{Access, Authorizer, Verdict};
use skiff_cel::{CALL_LIMIT, Env, Overload, Sig};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let source = Choices(data.iter()).generate_call(3, |_| true);
    let program = match ENV.compile(&source) {
        Ok(program) => program,
        Err(error) => return assert!(error.to_string().contains("limit"), "{error}"),
    };
    let data = Data { authorizer: Some((Rc::new(AllowAll), Access::default())), ..Data::default() };
    let _ = Scope::new(data, CALL_LIMIT).evaluate(&program).map(|value| value.to_json());
});

static ENV: LazyLock<Env> =
    LazyLock::new(|| admission::env(&Options { authorizer: true, ..Options::default() }));

static OVERLOADS: LazyLock<Vec<(&str, &Overload)>> = LazyLock::new(|| {
    ENV.all_functions()
        .flat_map(|function| function.overloads.iter().map(|overload| (function.name, overload)))
        .collect()
});

const TYPES: [Sig; 12] = [
    Sig::Int,
    Sig::Double,
    Sig::Uint,
    Sig::Text,
    Sig::Bytes,
    Sig::Bool,
    Sig::Duration,
    Sig::Timestamp,
    Sig::Type,
    Sig::List(&Sig::Dyn),
    Sig::Map(&Sig::Text, &Sig::Dyn),
    Sig::Optional(&Sig::Dyn),
];

const TEXTS: &str = " a wéb 😀 -1 1.5Gi 9e18 1.2.3-a.1 v1 10.0.0.1 10.0.0.0/8 ::1 ::/0 \
    https://u@[::1]:80/a%20?k=v#f %s%d %.3f%e%x (a|é)* UTC -23:59 1h 2026-01-01T00:00:00Z uri";

const MACROS: &str = "sortBy(x,x) map(x,[x,x]) filter(x,x<$) all(x,x==$) existsOne(k,v,v>$) \
    transformMap(k,v,$) transformMapEntry(k,v,{v:k}) map(x,x[$]) map(x,x.?a.orValue($))";

#[derive(Debug)]
struct AllowAll;

impl Authorizer for AllowAll {
    fn decide(&self, _: &Access) -> Verdict {
        Verdict { is_allowed: true, reason: String::new() }
    }
}

/// Reads the fuzzer's input as a series of random decisions. After the end of the input, each
/// decision is 0, which is the simplest choice.
struct Choices<'a>(std::slice::Iter<'a, u8>);

impl Choices<'_> {
    fn next_byte(&mut self) -> u8 {
        self.0.next().copied().unwrap_or(0)
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::from(u16::from_le_bytes([self.next_byte(), self.next_byte()])) % all.len()]
    }

    fn pick_word(&mut self, words: &str) -> String {
        self.pick(&Vec::from_iter(words.split(' '))).to_owned()
    }

    /// Generates the source of a call to a function whose result type is accepted by `wanted`.
    fn generate_call(&mut self, depth: i8, wanted: impl Fn(Sig) -> bool) -> String {
        let fitting =
            Vec::from_iter(OVERLOADS.iter().filter(|(_, overload)| wanted(overload.result)));
        let (name, overload) = *self.pick(&fitting);
        let args =
            Vec::from_iter(overload.args.iter().map(|sig| self.generate_argument(depth - 1, *sig)));
        let operator = name.trim_matches(['_', '@']);
        match &args[..] {
            [a, b] if operator != name => format!("{a} {operator} {b}"),
            [a, rest @ ..] if overload.method => format!("{a}.{name}({})", rest.join(", ")),
            _ => format!("{operator}({})", args.join(", ")),
        }
    }

    fn generate_argument(&mut self, depth: i8, sig: Sig) -> String {
        let source = match self.next_byte() {
            216..232 => self.generate_value(depth, Sig::Dyn),
            232..244 if depth > 0 => self.generate_call(depth, |_| true),
            244.. if depth > 0 => {
                let step =
                    self.pick_word(MACROS).replace('$', &self.generate_argument(0, Sig::Dyn));
                format!("{}.{step}", self.generate_argument(depth - 1, Sig::List(&Sig::Dyn)))
            }
            _ => self.generate_value(depth, sig),
        };
        format!("dyn({source})")
    }

    fn generate_value(&mut self, depth: i8, sig: Sig) -> String {
        let small = self.next_byte();
        match sig {
            _ if depth < -4 => "null".to_owned(),
            Sig::Int if small < 160 => (i32::from(small % 32) - 2).to_string(),
            Sig::Int => {
                self.pick_word("0 1 -1 4294967296 9223372036854775807 -9223372036854775808")
            }
            Sig::Uint => self.pick_word("0u 1u 7u 9223372036854775808u 18446744073709551615u"),
            Sig::Double if small < 160 => format!("{}.5", small % 32),
            Sig::Double => {
                self.pick_word("0.0 -0.0 2.0 1e308 5e-324 9.3e18 0.0/0.0 1.0/0.0 -1.0/0.0")
            }
            Sig::Text if small < 200 => format!("'{}'", self.pick_word(TEXTS)),
            Sig::Text => {
                let text = (200..small).map(|_| format!("\\u{:04x}", self.next_byte()));
                format!("'{}'", String::from_iter(text))
            }
            Sig::Bytes => self.pick_word(r"b'' b'a' b'\xff\x00'"),
            Sig::Bool => self.pick_word("true false"),
            Sig::Type => self.pick_word("null int list"),
            Sig::Duration => {
                format!("duration('{}')", self.pick_word("0s 1ns -1h 2562047h -2562047h"))
            }
            Sig::Timestamp => {
                format!("timestamp({})", self.pick_word("0 -62135596800 253402000000"))
            }
            // Some lists are long, because sorting detects an inconsistent order only in lists of
            // about 20 items or more.
            Sig::List(item) => {
                let length = small % if depth > 0 { 64 } else { 3 };
                let items = Vec::from_iter(
                    (0..length).map(|_| self.generate_argument(depth.min(1) - 1, *item)),
                );
                format!("[{}]", items.join(", "))
            }
            Sig::Map(key, value) => {
                format!(
                    "{{{}: {}}}",
                    self.generate_argument(depth - 1, *key),
                    self.generate_argument(depth - 1, *value)
                )
            }
            Sig::Optional(inner) => {
                format!("optional.ofNonZeroValue({})", self.generate_argument(depth - 1, *inner))
            }
            Sig::Opaque(name) if name.ends_with("Authorizer") => "authorizer".to_owned(),
            Sig::Opaque(name) => self.generate_call(
                depth,
                |sig| matches!(sig, Sig::Opaque(other_name) if other_name == name),
            ),
            Sig::Dyn | Sig::A | Sig::B => {
                self.generate_value(depth, TYPES[usize::from(small) % TYPES.len()])
            }
        }
    }
}
