//! Finds out the struct name that a value reports to serde when the value is serialized.

use serde::ser::{self, Impossible, Serialize, Serializer};

/// The name that `value` passes to `serialize_struct`, if it is a struct.
pub(super) fn struct_name(value: &impl Serialize) -> Option<&'static str> {
    value.serialize(StructNameCapturingSerializer).err()?.0
}

/// A serializer that only captures a struct's name. It returns the name as an error from its first
/// call, so that no field is serialized.
struct StructNameCapturingSerializer;

#[derive(Debug, thiserror::Error)]
#[error(
    "not a real failure: serialization was stopped on purpose, because only the struct's name \
     is needed to look up its Kubernetes type"
)]
struct CapturedStructName(Option<&'static str>);

impl ser::Error for CapturedStructName {
    fn custom<T>(_: T) -> Self {
        Self(None)
    }
}

type UnusedSerializer = Impossible<(), CapturedStructName>;

macro_rules! no_struct {
    ($ok:ty: $($method:ident $(<$generic:ident>)? ($($argument:ty),*))*) => {$(
        fn $method $(<$generic: ?Sized>)? (self, $(_: $argument),*) -> Result<$ok, CapturedStructName> {
            Err(CapturedStructName(None))
        }
    )*};
}

impl Serializer for StructNameCapturingSerializer {
    type Ok = ();
    type Error = CapturedStructName;
    type SerializeSeq = UnusedSerializer;
    type SerializeTuple = UnusedSerializer;
    type SerializeTupleStruct = UnusedSerializer;
    type SerializeTupleVariant = UnusedSerializer;
    type SerializeMap = UnusedSerializer;
    type SerializeStruct = UnusedSerializer;
    type SerializeStructVariant = UnusedSerializer;

    fn serialize_struct(
        self,
        name: &'static str,
        _: usize,
    ) -> Result<UnusedSerializer, CapturedStructName> {
        Err(CapturedStructName(Some(name)))
    }

    no_struct! { ():
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_f32(f32) serialize_f64(f64) serialize_none() serialize_some<T>(&T)
        serialize_unit() serialize_unit_struct(&str) serialize_unit_variant(&str, u32, &str)
        serialize_newtype_struct<T>(&str, &T) serialize_newtype_variant<T>(&str, u32, &str, &T)
    }

    no_struct! { UnusedSerializer:
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(&str, usize) serialize_tuple_variant(&str, u32, &str, usize)
        serialize_struct_variant(&str, u32, &str, usize)
    }
}
