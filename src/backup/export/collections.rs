//! Prints collections, or refuses to in a format that cannot represent them.

use std::io::Write;

use serde_json::{Map, Value};
use tandem_protocol::collections::ValueKind;

use super::ExportError;
use crate::namespaces::quoted_key;
use crate::text::{LineFormat, counted};
use crate::transfer::json;
use crate::transfer::list::ListingError;
use crate::transfer::local::CollectionView;
use crate::{BackupError, Frontend};

/// Decides whether an export has collections, and counts those that it omits.
pub struct CollectionFilter {
    pub(super) format: LineFormat,
    strings_only: bool,
    omitted: u64,
}

impl CollectionFilter {
    pub fn new(format: LineFormat, strings_only: bool) -> CollectionFilter {
        CollectionFilter { format, strings_only, omitted: 0 }
    }

    /// Whether the collection is printed. Fails if it can be neither printed nor omitted.
    pub fn admits(&mut self, key: &[u8], kind: ValueKind) -> Result<bool, BackupError> {
        self.omitted += u64::from(self.strings_only);
        if self.strings_only || self.format == LineFormat::Json {
            return Ok(!self.strings_only);
        }
        Err(BackupError::local(format!(
            "the export is incomplete: {} is a {kind}, which only JSON can represent; add -o json, \
             or omit collections with --strings-only",
            quoted_key(key)
        )))
    }

    pub fn report(&self, frontend: &dyn Frontend) {
        if self.omitted > 0 {
            frontend.warn(&format!("omitted {}", counted(self.omitted, "collection")));
        }
    }
}

/// Writes the lines of a collection, each with `fields`.
pub fn write_collection(
    out: &mut impl Write,
    key: &[u8],
    fields: Map<String, Value>,
    collection: &CollectionView<'_>,
) -> Result<(), ExportError> {
    json::print(out, fields, collection).map_err(|error| match error {
        ListingError::Output(error) => error.into(),
        ListingError::Collection(error) => {
            let message = format!("the {} {} {error}", collection.kind, quoted_key(key));
            BackupError::refused(message).into()
        }
    })
}
