//! The payloads of `RESTORE`, without their checksums.

use tandem_rdb::payload::{self, DecodedValue};
use tandem_rdb::writer::{RdbValue, RdbVersion};

use super::allocation;

/// A payload takes bounded memory, and `DUMP` of its value gives a valid payload.
pub fn decode(data: &[u8]) {
    let bytes_max = (1 << 20) + data.len() * (16 << 10);
    let decoded = allocation::within(bytes_max, || payload::decode_verified(data));
    let Ok(DecodedValue::Collection(collection)) = decoded else { return };
    let (view, mut again) = (collection.view().expect("it is not empty"), Vec::new());
    payload::encode(&mut again, RdbValue::Collection(&view), RdbVersion::V10).expect("it is valid");
    assert!(payload::decode(&again).is_ok());
}
