//! Encoders: values of AMQP 1.0, appended to the caller's buffer in their shortest form.

use bytes::{BufMut, BytesMut};

use crate::value::Value;

/// Type code, length and count of a list or map, before it is known how long it gets.
const LONG_HEAD_BYTES: usize = 9;
/// The same of a short one.
const SHORT_HEAD_BYTES: usize = 3;

/// Appends any value.
pub fn value(out: &mut BytesMut, value: Value<'_>) {
    match value {
        Value::Null => out.put_u8(0x40),
        Value::Bool(true) => out.put_u8(0x41),
        Value::Bool(false) => out.put_u8(0x42),
        Value::Ubyte(number) => out.put_slice(&[0x50, number]),
        Value::Byte(number) => out.put_slice(&[0x51, number.cast_unsigned()]),
        Value::Ushort(number) => fixed(out, 0x60, &number.to_be_bytes()),
        Value::Short(number) => fixed(out, 0x61, &number.to_be_bytes()),
        Value::Uint(0) => out.put_u8(0x43),
        Value::Uint(number) => match u8::try_from(number) {
            Ok(small) => out.put_slice(&[0x52, small]),
            Err(_) => fixed(out, 0x70, &number.to_be_bytes()),
        },
        Value::Ulong(0) => out.put_u8(0x44),
        Value::Ulong(number) => match u8::try_from(number) {
            Ok(small) => out.put_slice(&[0x53, small]),
            Err(_) => fixed(out, 0x80, &number.to_be_bytes()),
        },
        Value::Int(number) => match i8::try_from(number) {
            Ok(small) => out.put_slice(&[0x54, small.cast_unsigned()]),
            Err(_) => fixed(out, 0x71, &number.to_be_bytes()),
        },
        Value::Long(number) => match i8::try_from(number) {
            Ok(small) => out.put_slice(&[0x55, small.cast_unsigned()]),
            Err(_) => fixed(out, 0x81, &number.to_be_bytes()),
        },
        Value::Float(number) => fixed(out, 0x72, &number.to_be_bytes()),
        Value::Char(point) => fixed(out, 0x73, &point.to_be_bytes()),
        Value::Double(number) => fixed(out, 0x82, &number.to_be_bytes()),
        Value::Timestamp(ms) => fixed(out, 0x83, &ms.to_be_bytes()),
        Value::Decimal(bytes) => fixed(out, [0x74, 0x84, 0x94][(bytes.len() / 8).min(2)], bytes),
        Value::Uuid(bytes) => fixed(out, 0x98, &bytes),
        Value::Binary(bytes) => variable(out, 0xA0, bytes),
        Value::String(text) => variable(out, 0xA1, text.as_bytes()),
        Value::Symbol(text) => variable(out, 0xA3, text.as_bytes()),
        Value::List(items) if items.is_empty() => out.put_u8(0x45),
        Value::List(items) => compound(out, 0xC0, items.count(), items.bytes()),
        Value::Map(items) => compound(out, 0xC1, items.count(), items.bytes()),
        Value::Array(array) => compound(out, 0xE0, array.count(), array.bytes()),
        Value::Described(described) => {
            out.put_u8(0);
            described.parts().into_iter().for_each(|part| out.put_slice(part));
        }
    }
}

#[inline]
fn fixed(out: &mut BytesMut, code: u8, data: &[u8]) {
    out.put_u8(code);
    out.put_slice(data);
}

/// `code` is that of the short form.
#[inline]
fn variable(out: &mut BytesMut, code: u8, data: &[u8]) {
    match u8::try_from(data.len()) {
        Ok(length) => out.put_slice(&[code, length]),
        Err(_) => {
            out.put_u8(code | 0x10);
            out.put_u32(length(data.len()));
        }
    }
    out.put_slice(data);
}

/// `code` is that of the short form.
fn compound(out: &mut BytesMut, code: u8, count: u32, items: &[u8]) {
    if let (Ok(count), Ok(length)) = (u8::try_from(count), u8::try_from(items.len() + 1)) {
        out.put_slice(&[code, length, count]);
    } else {
        out.put_u8(code | 0x10);
        out.put_u32(length(items.len() + 4));
        out.put_u32(count);
    }
    out.put_slice(items);
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("what is encoded fits a frame or a message, which are smaller than 4 GiB")
}

/// The items of a list or map that is being written.
#[derive(Debug)]
pub struct Writer<'o> {
    out: &'o mut BytesMut,
    count: u32,
    /// Fields without a value that are written when one with a value follows.
    nulls: u32,
}

impl Writer<'_> {
    /// Appends an item.
    #[inline]
    pub fn put(&mut self, item: Value<'_>) -> &mut Self {
        if matches!(item, Value::Null) {
            self.nulls += 1;
            return self;
        }
        self.write(|out| value(out, item))
    }

    /// Appends an item if there is one, else nothing in its place.
    pub fn put_some<'a>(&mut self, item: Option<impl Into<Value<'a>>>) -> &mut Self {
        self.put(item.map_or(Value::Null, Into::into))
    }

    /// Appends the one item that `write` encodes.
    #[inline]
    pub fn write(&mut self, write: impl FnOnce(&mut BytesMut)) -> &mut Self {
        self.write_nulls();
        write(self.out);
        self.count += 1;
        self
    }

    /// Appends a key and its value.
    #[inline]
    pub fn entry(&mut self, key: Value<'_>, item: Value<'_>) -> &mut Self {
        self.write(|out| value(out, key)).write(|out| value(out, item))
    }

    #[inline]
    fn write_nulls(&mut self) {
        (0..self.nulls).for_each(|_| self.out.put_u8(0x40));
        self.count += std::mem::take(&mut self.nulls);
    }
}

/// Appends a list that `write` fills.
pub fn list(out: &mut BytesMut, write: impl FnOnce(&mut Writer<'_>)) {
    items(out, 0xC0, |writer| {
        write(writer);
        writer.write_nulls();
    });
}

/// Appends a map that `write` fills with keys and values.
pub fn map(out: &mut BytesMut, write: impl FnOnce(&mut Writer<'_>)) {
    items(out, 0xC1, |writer| {
        write(writer);
        writer.write_nulls();
    });
}

/// Appends a composite value, as frames and the sections of messages are: a list of fields behind its descriptor. Fields without a value at the end are left
/// out, as the specification allows.
pub fn composite(out: &mut BytesMut, descriptor: u64, write: impl FnOnce(&mut Writer<'_>)) {
    descriptor_of(out, descriptor);
    items(out, 0xC0, |writer| {
        write(writer);
    });
}

/// Appends the beginning of a described value, which is to follow.
#[inline]
pub fn descriptor_of(out: &mut BytesMut, descriptor: u64) {
    out.put_u8(0);
    value(out, Value::Ulong(descriptor));
}

/// Appends an array of symbols.
pub fn symbols(out: &mut BytesMut, symbols: &[&str]) {
    texts(out, 0xA3, symbols);
}

/// Appends an array of strings.
pub fn strings(out: &mut BytesMut, strings: &[&str]) {
    texts(out, 0xA1, strings);
}

/// Appends an array of so many items; `items` are their constructor and they themselves.
pub(crate) fn array(out: &mut BytesMut, count: u32, items: &[u8]) {
    compound(out, 0xE0, count, items);
}

/// Appends a map in the long form, however short it is.
pub(crate) fn long_map(out: &mut BytesMut, write: impl FnOnce(&mut Writer<'_>)) {
    let mut items = BytesMut::new();
    let mut writer = Writer { out: &mut items, count: 0, nulls: 0 };
    write(&mut writer);
    writer.write_nulls();
    let count = writer.count;
    out.put_u8(0xD1);
    out.put_u32(length(items.len() + 4));
    out.put_u32(count);
    out.put_slice(&items);
}

/// `code` is that of the short form.
fn texts(out: &mut BytesMut, code: u8, texts: &[&str]) {
    let is_short = texts.iter().all(|text| text.len() <= usize::from(u8::MAX));
    let mut items = BytesMut::new();
    items.put_u8(if is_short { code } else { code | 0x10 });
    for text in texts {
        match u8::try_from(text.len()) {
            Ok(length) if is_short => items.put_u8(length),
            _ => items.put_u32(length(text.len())),
        }
        items.put_slice(text.as_bytes());
    }
    compound(out, 0xE0, length(texts.len()), &items);
}

/// Writes a list or map whose length is known at its end. `code` is that of the short form.
fn items(out: &mut BytesMut, code: u8, write: impl FnOnce(&mut Writer<'_>)) {
    let start = out.len();
    out.put_bytes(0, LONG_HEAD_BYTES);
    let mut writer = Writer { out, count: 0, nulls: 0 };
    write(&mut writer);
    let count = writer.count;
    let bytes = out.len() - start - LONG_HEAD_BYTES;
    if count == 0 && code == 0xC0 {
        out.truncate(start);
        out.put_u8(0x45);
    } else if let (Ok(count), Ok(length)) = (u8::try_from(count), u8::try_from(bytes + 1)) {
        out[start..start + SHORT_HEAD_BYTES].copy_from_slice(&[code, length, count]);
        out.copy_within(start + LONG_HEAD_BYTES.., start + SHORT_HEAD_BYTES);
        out.truncate(start + SHORT_HEAD_BYTES + bytes);
    } else {
        out[start] = code | 0x10;
        out[start + 1..start + 5].copy_from_slice(&length(bytes + 4).to_be_bytes());
        out[start + 5..start + LONG_HEAD_BYTES].copy_from_slice(&count.to_be_bytes());
    }
}

macro_rules! value_from {
    ($($from:ty => $variant:ident),* $(,)?) => {
        $(impl<'a> From<$from> for Value<'a> {
            fn from(value: $from) -> Self {
                Self::$variant(value)
            }
        })*
    };
}

value_from!(bool => Bool, u8 => Ubyte, u16 => Ushort, u32 => Uint, u64 => Ulong, &'a str => String, &'a [u8] => Binary);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Reader;

    fn written(write: impl FnOnce(&mut BytesMut)) -> Vec<u8> {
        let mut out = BytesMut::new();
        write(&mut out);
        out.to_vec()
    }

    #[test]
    fn fields_without_a_value_are_left_out_at_the_end_only() {
        let fields = |out: &mut BytesMut| {
            composite(out, 0x18, |close| {
                _ = close.put(Value::Null).put(Value::Bool(true)).put(Value::Null).put(Value::Null)
            });
        };
        assert_eq!(written(fields), b"\0\x53\x18\xc0\x03\x02\x40\x41");
        assert_eq!(written(|out| composite(out, 0x18, |close| _ = close.put(Value::Null))), b"\0\x53\x18\x45");
        assert_eq!(
            written(|out| list(out, |list| _ = list.put(Value::Null))),
            b"\xc0\x02\x01\x40",
            "a list keeps them"
        );
        assert_eq!(written(|out| map(out, |_| ())), b"\xc1\x01\0");
    }

    #[test]
    fn lists_take_the_long_form_where_they_need_it() {
        for bytes in [0, 1, 250, 251, 252, 253, 254, 255, 256, 70_000] {
            let text = "x".repeat(bytes);
            let encoded = written(|out| list(out, |list| _ = list.put(Value::String(&text)).put(Value::Null)));
            let mut reader = Reader::new(&encoded);
            let Ok(Value::List(items)) = reader.value() else { panic!("no list of {bytes}") };
            assert_eq!(items.iter().collect::<Vec<_>>(), [Ok(Value::String(&text)), Ok(Value::Null)]);
            assert_eq!(reader.rest(), b"");
        }
    }

    #[test]
    fn arrays_of_text_share_one_constructor() {
        let long = "x".repeat(300);
        for texts in [&["a", "bc"][..], &["a", &long], &[]] {
            let encoded = written(|out| symbols(out, texts));
            let read = Reader::new(&encoded).value().expect("an array");
            assert_eq!(read.symbols().collect::<Vec<_>>(), texts);
        }
    }
}
