//! Values of AMQP 1.0 (part 1 of the specification), read in place: a value is a view of the bytes that it came in.
//!
//! ```text
//! value = constructor data            described value = 0x00 descriptor value
//!
//! constructor 0x4_ no data    0x5_ 1 byte     0x6_ 2 bytes    0x7_ 4 bytes    0x8_ 8 bytes    0x9_ 16 bytes
//!             0xA_ u8 length, bytes           0xB_ u32 length, bytes
//!             0xC_ u8 length, u8 count, items                 0xD_ u32 length, u32 count, items
//!             0xE_, 0xF_ the same, with one constructor for all items in front of them: an array
//! ```
//!
//! What is inside lists, maps and described values is read when somebody asks for it, so nothing here recurses or allocates. [`Value::check`]
//! looks at all of it once, for code that keeps a value and wants it to be whole.

use std::fmt;

/// How deep lists, maps, arrays and described values may be nested, the outermost included. It is the limit of field tables, into which values are converted.
pub const MAX_DEPTH: usize = amqp::table::MAX_TABLE_DEPTH;
/// How many more items than bytes a value may have. Array items such as `null` take no bytes, so a few bytes can announce billions of them.
const MAX_EMPTY_ITEMS: u32 = 4096;
/// Most items in a value, nested ones included. No header table in an AMQP 0-9-1 frame of the default size has more.
const MAX_ITEMS: usize = 128 * 1024;

/// Bytes that are no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// They end within a value.
    #[error("truncated value")]
    CutOff,
    /// A constructor that the specification does not know.
    #[error("unknown type code 0x{0:02x}")]
    UnknownType(u8),
    /// Text that is not UTF-8, or a symbol that is not ASCII.
    #[error("invalid string encoding")]
    Text,
    /// More items than there are bytes for, or a map with a key that has no value.
    #[error("the item count does not match the data")]
    Count,
    /// Nested deeper than [`MAX_DEPTH`].
    #[error("a value is nested deeper than {MAX_DEPTH} levels")]
    TooDeep,
    /// More items than `MAX_ITEMS`, or more items without bytes than `MAX_EMPTY_ITEMS`.
    #[error("a value has too many items")]
    TooManyItems,
}

/// A value.
#[derive(Clone, Copy, PartialEq)]
pub enum Value<'a> {
    /// Nothing: also a field that was left out.
    Null,
    /// `boolean`
    Bool(bool),
    /// `ubyte`
    Ubyte(u8),
    /// `ushort`
    Ushort(u16),
    /// `uint`
    Uint(u32),
    /// `ulong`
    Ulong(u64),
    /// `byte`
    Byte(i8),
    /// `short`
    Short(i16),
    /// `int`
    Int(i32),
    /// `long`
    Long(i64),
    /// `float`
    Float(f32),
    /// `double`
    Double(f64),
    /// `decimal32`, `decimal64` or `decimal128`, by its length.
    Decimal(&'a [u8]),
    /// `char`: a code point of Unicode.
    Char(u32),
    /// `timestamp`: milliseconds since 1970.
    Timestamp(i64),
    /// `uuid`
    Uuid([u8; 16]),
    /// `binary`
    Binary(&'a [u8]),
    /// `string`
    String(&'a str),
    /// `symbol`: ASCII.
    Symbol(&'a str),
    /// `list`
    List(Items<'a>),
    /// `map`: keys and values in turn.
    Map(Items<'a>),
    /// `array`: items of one type.
    Array(Array<'a>),
    /// A value with a descriptor that says what it means.
    Described(Described<'a>),
}

impl fmt::Debug for Value<'_> {
    /// As short text that keeps the type.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Bool(value) => write!(f, "{value}"),
            Self::Ubyte(value) => write!(f, "{value}ub"),
            Self::Ushort(value) => write!(f, "{value}us"),
            Self::Uint(value) => write!(f, "{value}ui"),
            Self::Ulong(value) => write!(f, "{value}ul"),
            Self::Byte(value) => write!(f, "{value}b"),
            Self::Short(value) => write!(f, "{value}s"),
            Self::Int(value) => write!(f, "{value}i"),
            Self::Long(value) => write!(f, "{value}l"),
            Self::Float(value) => write!(f, "{value}f"),
            Self::Double(value) => write!(f, "{value}d"),
            Self::Decimal(bytes) => write!(f, "decimal{bytes:x?}"),
            Self::Char(value) => write!(f, "char {value:#x}"),
            Self::Timestamp(value) => write!(f, "@{value}"),
            Self::Uuid(bytes) => write!(f, "uuid{bytes:x?}"),
            Self::Binary(bytes) => write!(f, "x{bytes:x?}"),
            Self::String(text) => write!(f, "{text:?}"),
            Self::Symbol(text) => write!(f, ":{text}"),
            Self::List(items) => write!(f, "list of {}", items.count),
            Self::Map(items) => write!(f, "map of {}", items.count / 2),
            Self::Array(array) => write!(f, "array of {}", array.count),
            Self::Described(described) => write!(f, "{:?}(..)", described.descriptor()),
        }
    }
}

/// The items of a list, or the keys and values of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Items<'a> {
    count: u32,
    bytes: &'a [u8],
}

/// An array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Array<'a> {
    count: u32,
    /// The constructor of all items, and the items.
    bytes: &'a [u8],
}

/// A described value, in its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Described<'a> {
    descriptor: &'a [u8],
    value: &'a [u8],
}

/// Takes one value after the other from the front of some bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Reads these bytes.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// What has not been read.
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// The next value.
    ///
    /// # Errors
    /// When the bytes are none.
    pub fn value(&mut self) -> Result<Value<'a>, Malformed> {
        let code = self.byte()?;
        if code != 0 {
            return self.data(code);
        }
        let descriptor = self.raw()?;
        let value = self.raw()?;
        Ok(Value::Described(Described { descriptor, value }))
    }

    /// The next value as it is encoded. Its length was looked at, and not what is inside.
    ///
    /// # Errors
    /// When the bytes are none.
    pub fn raw(&mut self) -> Result<&'a [u8], Malformed> {
        let before = self.rest;
        // A descriptor may have a descriptor, and so on: each adds one value to those that are still to be passed over.
        let mut left = 1_usize;
        while left > 0 {
            left -= 1;
            match self.byte()? {
                0 => left += 2,
                code => self.skip(code)?,
            }
        }
        Ok(&before[..before.len() - self.rest.len()])
    }

    fn skip(&mut self, code: u8) -> Result<(), Malformed> {
        let bytes = match code >> 4 {
            0x4 => 0,
            0x5 => 1,
            0x6 => 2,
            0x7 => 4,
            0x8 => 8,
            0x9 => 16,
            0xA | 0xC | 0xE => usize::from(self.byte()?),
            0xB | 0xD | 0xF => self.length()?,
            _ => return Err(Malformed::UnknownType(code)),
        };
        self.take(bytes).map(|_| ())
    }

    /// The data of a value whose constructor was read.
    fn data(&mut self, code: u8) -> Result<Value<'a>, Malformed> {
        Ok(match code {
            0x40 => Value::Null,
            0x41 => Value::Bool(true),
            0x42 => Value::Bool(false),
            0x43 => Value::Uint(0),
            0x44 => Value::Ulong(0),
            0x45 => Value::List(Items::default()),
            0x50 => Value::Ubyte(self.byte()?),
            0x51 => Value::Byte(self.byte()?.cast_signed()),
            0x52 => Value::Uint(self.byte()?.into()),
            0x53 => Value::Ulong(self.byte()?.into()),
            0x54 => Value::Int(self.byte()?.cast_signed().into()),
            0x55 => Value::Long(self.byte()?.cast_signed().into()),
            0x56 => Value::Bool(self.byte()? != 0),
            0x60 => Value::Ushort(u16::from_be_bytes(self.array()?)),
            0x61 => Value::Short(i16::from_be_bytes(self.array()?)),
            0x70 => Value::Uint(u32::from_be_bytes(self.array()?)),
            0x71 => Value::Int(i32::from_be_bytes(self.array()?)),
            0x72 => Value::Float(f32::from_be_bytes(self.array()?)),
            0x73 => Value::Char(u32::from_be_bytes(self.array()?)),
            0x74 => Value::Decimal(self.take(4)?),
            0x80 => Value::Ulong(u64::from_be_bytes(self.array()?)),
            0x81 => Value::Long(i64::from_be_bytes(self.array()?)),
            0x82 => Value::Double(f64::from_be_bytes(self.array()?)),
            0x83 => Value::Timestamp(i64::from_be_bytes(self.array()?)),
            0x84 => Value::Decimal(self.take(8)?),
            0x94 => Value::Decimal(self.take(16)?),
            0x98 => Value::Uuid(self.array()?),
            0xA0 | 0xB0 => Value::Binary(self.variable(code)?),
            0xA1 | 0xB1 => Value::String(str::from_utf8(self.variable(code)?).map_err(|_| Malformed::Text)?),
            0xA3 | 0xB3 => {
                let text = str::from_utf8(self.variable(code)?).ok().filter(|text| text.is_ascii());
                Value::Symbol(text.ok_or(Malformed::Text)?)
            }
            0xC0 | 0xD0 => Value::List(self.items(code)?),
            0xC1 | 0xD1 => {
                let items = self.items(code)?;
                if items.count % 2 == 1 {
                    return Err(Malformed::Count);
                }
                Value::Map(items)
            }
            0xE0 | 0xF0 => {
                let (count, bytes) = self.compound(code)?;
                if bytes.is_empty() || (count as usize > bytes.len() && count > MAX_EMPTY_ITEMS) {
                    return Err(Malformed::Count);
                }
                Value::Array(Array { count, bytes })
            }
            _ => return Err(Malformed::UnknownType(code)),
        })
    }

    /// Bytes with their length in front.
    fn variable(&mut self, code: u8) -> Result<&'a [u8], Malformed> {
        let length = if code >> 4 == 0xA { usize::from(self.byte()?) } else { self.length()? };
        self.take(length)
    }

    fn items(&mut self, code: u8) -> Result<Items<'a>, Malformed> {
        let (count, bytes) = self.compound(code)?;
        // Each item has a constructor, which is a byte.
        if count as usize > bytes.len() { Err(Malformed::Count) } else { Ok(Items { count, bytes }) }
    }

    /// A count and what is behind it; the length in front of both is that of the two together.
    fn compound(&mut self, code: u8) -> Result<(u32, &'a [u8]), Malformed> {
        if code & 0x10 == 0 {
            let length = usize::from(self.byte()?);
            let (count, items) = self.take(length)?.split_first().ok_or(Malformed::CutOff)?;
            return Ok(((*count).into(), items));
        }
        let length = self.length()?;
        let (count, items) = self.take(length)?.split_first_chunk::<4>().ok_or(Malformed::CutOff)?;
        Ok((u32::from_be_bytes(*count), items))
    }

    fn length(&mut self) -> Result<usize, Malformed> {
        usize::try_from(u32::from_be_bytes(self.array()?)).map_err(|_| Malformed::CutOff)
    }

    fn byte(&mut self) -> Result<u8, Malformed> {
        let (byte, rest) = self.rest.split_first().ok_or(Malformed::CutOff)?;
        self.rest = rest;
        Ok(*byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (bytes, rest) = self.rest.split_first_chunk::<N>().ok_or(Malformed::CutOff)?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Malformed::CutOff)?;
        self.rest = rest;
        Ok(taken)
    }
}

impl<'a> Items<'a> {
    /// How many there are: keys and values of a map count each.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// They as they are encoded, one behind the other.
    #[must_use]
    pub const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Whether there is none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// One after the other. Ends behind the first that is malformed.
    pub fn iter(&self) -> impl Iterator<Item = Result<Value<'a>, Malformed>> + use<'a> {
        let (mut left, mut reader) = (self.count, Reader::new(self.bytes));
        std::iter::from_fn(move || {
            left = left.checked_sub(1)?;
            let value = reader.value();
            if value.is_err() {
                left = 0;
            }
            Some(value)
        })
    }

    /// The keys of a map with their values. What is malformed, and all behind it, is left out.
    pub fn pairs(&self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> + use<'a> {
        let mut items = self.iter().map_while(Result::ok);
        std::iter::from_fn(move || Some((items.next()?, items.next()?)))
    }

    /// The value of a map under a symbol or string.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<Value<'a>> {
        let is_key = |found: &Value<'_>| matches!(found, Value::Symbol(text) | Value::String(text) if *text == key);
        self.pairs().find(|(found, _)| is_key(found)).map(|(_, value)| value)
    }
}

impl<'a> Array<'a> {
    /// How many items there are.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Their constructor and they themselves, as they are encoded.
    #[must_use]
    pub const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// One after the other. Ends behind the first that is malformed. Where the items are described, what they mean stands once in front of them,
    /// and they come without it.
    pub fn iter(&self) -> impl Iterator<Item = Result<Value<'a>, Malformed>> + use<'a> {
        let (mut left, mut reader) = (self.count, Reader::new(self.bytes));
        let constructor = Self::constructor(&mut reader);
        std::iter::from_fn(move || {
            left = left.checked_sub(1)?;
            let value = constructor.and_then(|code| reader.data(code));
            if value.is_err() {
                left = 0;
            }
            Some(value)
        })
    }

    /// The type code of all items.
    fn constructor(reader: &mut Reader<'a>) -> Result<u8, Malformed> {
        match reader.byte()? {
            0 => {
                reader.raw()?;
                reader.byte()
            }
            code => Ok(code),
        }
    }
}

impl<'a> Described<'a> {
    /// What the value means: a number or a symbol. [`Value::Null`] if it is malformed.
    #[must_use]
    pub fn descriptor(&self) -> Value<'a> {
        // A descriptor that is described itself is none that anybody knows.
        Reader::new(self.descriptor).value().unwrap_or(Value::Null)
    }

    /// The value.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn value(&self) -> Result<Value<'a>, Malformed> {
        Reader::new(self.value).value()
    }

    /// Descriptor and value as they are encoded, behind the byte 0 that stands in front of them.
    #[must_use]
    pub const fn parts(&self) -> [&'a [u8]; 2] {
        [self.descriptor, self.value]
    }
}

impl<'a> Value<'a> {
    /// The text of a string or symbol.
    #[must_use]
    pub const fn text(&self) -> Option<&'a str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// Symbols of a field that may have several: an array of them, or one.
    pub fn symbols(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let (one, many) = match self {
            Self::Symbol(symbol) => (Some(*symbol), None),
            Self::Array(array) => (None, Some(array.iter())),
            _ => (None, None),
        };
        let many = many.into_iter().flatten().map_while(Result::ok);
        one.into_iter()
            .chain(many.filter_map(|value| if let Self::Symbol(symbol) = value { Some(symbol) } else { None }))
    }

    /// Validates all that is inside. A value that passes can be walked by recursion, in time proportional to its size.
    ///
    /// # Errors
    /// When any part of it is malformed, it is nested deeper than [`MAX_DEPTH`], or it has too many items.
    pub fn check(&self) -> Result<(), Malformed> {
        let bytes = match self {
            Self::List(items) | Self::Map(items) => items.bytes.len(),
            Self::Array(array) => array.bytes.len(),
            Self::Described(described) => described.descriptor.len() + described.value.len(),
            _ => return Ok(()),
        };
        self.check_within(MAX_DEPTH, &mut MAX_ITEMS.min(bytes + MAX_EMPTY_ITEMS as usize))
    }

    fn check_within(self, depth: usize, items_left: &mut usize) -> Result<(), Malformed> {
        let mut check = |item: Result<Value<'_>, Malformed>| {
            *items_left = items_left.checked_sub(1).ok_or(Malformed::TooManyItems)?;
            item?.check_within(depth - 1, items_left)
        };
        match self {
            Self::List(_) | Self::Map(_) | Self::Array(_) | Self::Described(_) if depth == 0 => Err(Malformed::TooDeep),
            Self::List(items) | Self::Map(items) => items.iter().try_for_each(check),
            Self::Array(array) => array.iter().try_for_each(check),
            Self::Described(described) => {
                check(Reader::new(described.descriptor).value())?;
                check(described.value())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::encode;

    fn read(bytes: &[u8]) -> Result<Value<'_>, Malformed> {
        let mut reader = Reader::new(bytes);
        let value = reader.value()?;
        assert_eq!(reader.rest(), b"");
        value.check().map(|()| value)
    }

    #[test]
    fn every_constructor_is_read() {
        let cases: [(&[u8], Value<'_>); 34] = [
            (b"\x40", Value::Null),
            (b"\x41", Value::Bool(true)),
            (b"\x56\0", Value::Bool(false)),
            (b"\x43", Value::Uint(0)),
            (b"\x44", Value::Ulong(0)),
            (b"\x50\xff", Value::Ubyte(255)),
            (b"\x51\xff", Value::Byte(-1)),
            (b"\x52\xff", Value::Uint(255)),
            (b"\x53\xff", Value::Ulong(255)),
            (b"\x54\xff", Value::Int(-1)),
            (b"\x55\xff", Value::Long(-1)),
            (b"\x60\x01\0", Value::Ushort(256)),
            (b"\x61\xff\xff", Value::Short(-1)),
            (b"\x70\0\0\x01\0", Value::Uint(256)),
            (b"\x71\xff\xff\xff\xff", Value::Int(-1)),
            (b"\x72\x3f\xc0\0\0", Value::Float(1.5)),
            (b"\x73\0\0\0a", Value::Char(97)),
            (b"\x74\0\0\0\x01", Value::Decimal(b"\0\0\0\x01")),
            (b"\x80\0\0\0\0\0\0\x01\0", Value::Ulong(256)),
            (b"\x81\xff\xff\xff\xff\xff\xff\xff\xff", Value::Long(-1)),
            (b"\x82\x3f\xf8\0\0\0\0\0\0", Value::Double(1.5)),
            (b"\x83\0\0\0\0\0\0\0\x07", Value::Timestamp(7)),
            (b"\x84\0\0\0\0\0\0\0\x07", Value::Decimal(b"\0\0\0\0\0\0\0\x07")),
            (b"\x98abcdefghijklmnop", Value::Uuid(*b"abcdefghijklmnop")),
            (b"\xa0\x01\xff", Value::Binary(b"\xff")),
            (b"\xb0\0\0\0\x01\xff", Value::Binary(b"\xff")),
            (b"\xa1\x02\xc3\xa4", Value::String("ä")),
            (b"\xb1\0\0\0\x01a", Value::String("a")),
            (b"\xa3\x01a", Value::Symbol("a")),
            (b"\xb3\0\0\0\x01a", Value::Symbol("a")),
            (b"\x45", Value::List(Items::default())),
            (b"\xc0\x02\x01\x40", Value::List(Items { count: 1, bytes: b"\x40" })),
            (b"\xd1\0\0\0\x06\0\0\0\x02\x41\x40", Value::Map(Items { count: 2, bytes: b"\x41\x40" })),
            (b"\xe0\x04\x02\x50\x01\x02", Value::Array(Array { count: 2, bytes: b"\x50\x01\x02" })),
        ];
        for (bytes, expected) in cases {
            assert_eq!(read(bytes), Ok(expected), "{bytes:x?}");
            let mut again = BytesMut::new();
            encode::value(&mut again, expected);
            assert_eq!(read(&again), Ok(expected), "{bytes:x?} is written as {again:x?}");
        }
    }

    #[test]
    fn what_is_cut_off_or_lies_about_its_length_is_refused() {
        let mut whole = BytesMut::new();
        encode::map(&mut whole, |map| {
            map.put(Value::Symbol("list"));
            map.write(|out| encode::list(out, |list| _ = list.put(Value::String("text")).put(Value::Uint(70_000))));
        });
        assert!(read(&whole).is_ok());
        for end in 0..whole.len() {
            assert_eq!(Reader::new(&whole[..end]).value(), Err(Malformed::CutOff), "{end}");
        }
        assert_eq!(read(b"\xc0\x02\x05\x40"), Err(Malformed::Count));
        assert_eq!(read(b"\xc1\x02\x01\x40"), Err(Malformed::Count), "a key without a value");
        assert_eq!(read(b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40"), Err(Malformed::Count), "a bomb of nulls");
        assert_eq!(read(b"\x99"), Err(Malformed::UnknownType(0x99)));
        assert_eq!(read(b"\xa1\x01\xff"), Err(Malformed::Text));
        assert_eq!(read(b"\xa3\x02\xc3\xa4"), Err(Malformed::Text));
    }

    #[test]
    fn descriptors_and_lists_without_end_are_no_danger() {
        let mut described = vec![0; 100_000];
        assert_eq!(Reader::new(&described).value(), Err(Malformed::CutOff));
        described.extend(vec![0x40; 100_001]);
        let value = Reader::new(&described).value().expect("one value");
        assert_eq!(value.check(), Err(Malformed::TooDeep));
        let mut nested = BytesMut::from(&b"\x45"[..]);
        for _ in 0..MAX_DEPTH {
            let inner = nested.split();
            encode::list(&mut nested, |list| _ = list.write(|out| out.extend_from_slice(&inner)));
        }
        assert_eq!(read(&nested), Err(Malformed::TooDeep));
    }

    #[test]
    fn the_limit_on_items_without_bytes_holds_for_a_whole_value() {
        let arrays_of_nulls = |count: u32| {
            let inner = b"\0\0\0\x05\0\0\x10\0\x40".repeat(count as usize);
            [&[0xf0][..], &(inner.len() as u32 + 5).to_be_bytes(), &count.to_be_bytes(), &[0xf0], &inner].concat()
        };
        assert!(read(&arrays_of_nulls(1)).is_ok());
        assert_eq!(read(&arrays_of_nulls(2)), Err(Malformed::TooManyItems));
        let bytes = arrays_of_nulls(2000);
        let text = crate::message::term(Reader::new(&bytes).value().expect("an array"));
        assert!(text.len() < 2000, "an error text quotes the beginning only");
    }

    #[test]
    fn symbols_come_as_one_or_as_many() {
        let one: Vec<_> = Value::Symbol("a").symbols().collect();
        assert_eq!(one, ["a"]);
        let many = read(b"\xe0\x06\x02\xa3\x01a\x01b").expect("an array");
        assert_eq!(many.symbols().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(Value::Null.symbols().count(), 0);
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(bytes: Vec<u8>) {
            let mut reader = Reader::new(&bytes);
            while let Ok(value) = reader.value() {
                let _ = (value.check(), value.symbols().count());
            }
        }
    }
}
