//! The structure of fuzz inputs, and checks that several targets share.

use fsrepl_net::wire::{Header, Key, KeyRing, Sealer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;
use zerocopy::{FromBytes, IntoBytes};

/// An arbitrary UUID for seeds.
pub const ID: Uuid = Uuid::from_bytes([7; 16]);

/// Separates the records of an input. Unlike a length prefix, a separator survives mutations that
/// insert or delete bytes.
const SEPARATOR: &[u8] = b"\n%%\n";

/// Splits an input into its records. There is always at least one.
pub fn split_records(mut input: &[u8]) -> Vec<&[u8]> {
    let mut records = Vec::new();
    while let Some(at) = input.windows(SEPARATOR.len()).position(|w| w == SEPARATOR) {
        records.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    records.push(input);
    records
}

/// The inverse of [`split_records`].
pub fn join_records(records: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    records.into_iter().collect::<Vec<_>>().join(SEPARATOR)
}

/// A frame before it is sealed. As a record, it consists of header, body and payload.
pub struct PlainFrame<'a> {
    pub header: Header,
    pub body: &'a [u8],
    pub payload: &'a [u8],
}

impl<'a> PlainFrame<'a> {
    /// Returns the frames of an input, skipping records that are shorter than a header.
    pub fn parse_all(input: &'a [u8]) -> impl Iterator<Item = PlainFrame<'a>> {
        split_records(input).into_iter().filter_map(|record| {
            let (header, rest) = Header::read_from_prefix(record).ok()?;
            let (body, payload) = rest.split_at(rest.len().saturating_sub(header.payload_len()));
            Some(PlainFrame {
                header,
                body,
                payload,
            })
        })
    }

    /// Encodes a frame as a record.
    pub fn encode_record(mut header: Header, body: &[u8], payload: &[u8]) -> Vec<u8> {
        header.payload_len = (payload.len() as u32).into();
        [header.as_bytes(), body, payload].concat()
    }

    /// Appends the frame as an authenticated peer would send it, with correct lengths and tag.
    pub fn seal(mut self, sealer: &mut Sealer, wire: &mut Vec<u8>) {
        sealer
            .seal(&mut self.header, self.body, self.payload, wire)
            .expect("inputs are smaller than the frame limits");
    }
}

/// Returns a fixed key ring.
pub fn fixed_key_ring() -> KeyRing {
    KeyRing::new(vec![Key::new([1; 16], [2; 32])]).expect("one key forms a ring")
}

/// Builds a value for a seed from its JSON form.
#[track_caller]
pub fn from_json<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("the seed matches its type")
}

/// Serialises JSON seeds.
pub fn serialize_json_seeds<const N: usize>(values: [Value; N]) -> Vec<Vec<u8>> {
    values.map(|value| value.to_string().into_bytes()).into()
}

/// Decodes `input` and checks that the value survives encoding and decoding unchanged.
pub fn check_round_trip<T>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> Option<T> {
    let value = decode(input)?;
    let encoded = encode(&value);
    let again = decode(&encoded).expect("a decoded value decodes again after encoding");
    assert_eq!(encode(&again), encoded, "a round trip changed the value");
    Some(value)
}

/// Applies [`check_round_trip`] to MessagePack.
pub fn check_msgpack_round_trip<T: Serialize + DeserializeOwned>(input: &[u8]) -> Option<T> {
    check_round_trip(
        input,
        |bytes| fsrepl::op::decode(bytes).ok(),
        fsrepl::op::encode,
    )
}

/// Returns whether `input` is JSON for `T`, and checks that the value can be written and read
/// again. The texts are not compared, because parsing a float may change its last digit.
pub fn check_json_round_trip<T: Serialize + DeserializeOwned>(input: &[u8]) -> bool {
    let Ok(value) = serde_json::from_slice::<T>(input) else {
        return false;
    };
    let text = serde_json::to_vec(&value).expect("a decoded value can be encoded");
    serde_json::from_slice::<T>(&text).expect("a decoded value decodes again after encoding");
    true
}
