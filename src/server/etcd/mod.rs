//! Stores the metaserver's rows in etcd, so that a standby metaserver can take over (rule 23).
//!
//! ```text
//!   PREFIX/CLUSTER/active         the active metaserver: see `term`
//!   PREFIX/CLUSTER/batch          the latest batch: "TERM.NUMBER"
//!   PREFIX/CLUSTER/rows/KIND.PAGE the rows of a kind whose ID is PAGE modulo `PAGES`
//!   PREFIX/CLUSTER/rows/KIND.0    all rows of an extension kind (`rows::is_extension`)
//!   PREFIX/CLUSTER/rows/KIND.N    parts of such a page, if it is large: see `parts`
//!   PREFIX/CLUSTER/rows/KIND.1    all rows of an optional kind (`rows::is_optional`)
//!   PREFIX/CLUSTER/rows/255.ID    a running standby: see `registry`
//! ```
//!
//! The last four are wrapped in an `envelope`.
//!
//! A batch of records is one etcd transaction, which is limited to 128 operations by default. Rows
//! are therefore grouped into pages. Each transaction is fenced by its metaserver's term, and is a
//! compare-and-swap on the previous batch, so a duplicate or delayed transaction changes nothing.

mod api;
mod backoff;
mod client;
mod envelope;
mod error;
mod http;
mod parts;
mod registry;
mod resolver;
mod term;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use tandem_config::ClusterConfig;
use tandem_disk::journal::MetaStoreError;
use tandem_disk::rows::{
    MetaStore, RowDecodeError, decode_known, encode, is_extension, is_optional, row,
};
use tandem_os::clock;
use tandem_protocol::encoding::{describe, encode_after};
use tandem_protocol::records::MetaRecord;

use api::{EtcdApi, EtcdKeyValue, TxnCompare, TxnPut, TxnResult};
use backoff::RetryBackoff;
use error::EtcdCallError;
use parts::{PART_BYTES, PagePartsLocation};
pub use registry::{StandbyRegistration, StandbyRegistry};
use term::OUTAGE_TIMEOUT;
pub use term::{ElectionStatus, LeadershipTerm};

/// The number of pages per row kind. All pages of the seven kinds, and the `batch` key, fit in one
/// transaction.
const PAGES: u64 = 16;

/// Version of the pages' encoding.
const FORMAT: u8 = 1;

/// The row kind and the page number.
type RowPageId = (u8, u8);

/// Encoded rows by their ID.
type RowPage = BTreeMap<u64, Vec<u8>>;

type PagePartsIndex = BTreeMap<RowPageId, PagePartsLocation>;

/// The `MetaStore` in etcd, writable during this process's term.
#[derive(Debug)]
pub struct EtcdRows {
    api: Arc<EtcdApi>,
    term: Arc<LeadershipTerm>,
    /// The prefix of all keys.
    base: String,
    /// The revision of the latest batch, or 0 if there is none.
    newest: i64,
    /// The number of batches written in this term.
    batches: u64,
    pages: BTreeMap<RowPageId, RowPage>,
    /// The committed pages that are stored in parts.
    references: PagePartsIndex,
}

impl EtcdRows {
    /// Waits until no other metaserver is active, starts a term, and reads the rows. `name` and
    /// `report` are as for `LeadershipTerm::begin`.
    ///
    /// # Errors
    /// etcd cannot be used, or the rows are corrupt.
    pub fn open(
        config: &ClusterConfig,
        name: &str,
        mut report: impl FnMut(ElectionStatus) -> bool,
    ) -> Result<EtcdRows, MetaStoreError> {
        let path = location(config);
        let refused = |detail: String| MetaStoreError::Etcd { path: path.clone(), detail };
        let etcd = config
            .etcd()
            .ok_or_else(|| refused("the configuration has no [etcd] section".to_owned()))?;
        let api = Arc::new(EtcdApi::new(config, etcd).map_err(refused)?);
        let base = format!("{}{}/", etcd.prefix, config.name());
        let (term, found) = loop {
            let term = LeadershipTerm::begin(&api, &format!("{base}active"), name, &mut report);
            let term = term.map_err(|error| refused(error.to_string()))?;
            let error = match retry(&term, || api.read(&base)) {
                Ok(found) => break (term, found),
                Err(error) => error,
            };
            term.resign();
            if !error.is_transient() || !report(ElectionStatus::Error(error.clone())) {
                return Err(refused(error.to_string()));
            }
        };
        let (newest, pages, references) =
            parse_keys(&base, found).map_err(|error| row_error(&path, error))?;
        let rows = EtcdRows { api, term, base, newest, batches: 0, pages, references };
        decode_pages(&rows.pages).map_err(|error| row_error(&path, error))?;
        Ok(rows)
    }

    /// Reads the rows without a term, so they may be outdated. `None` if they cannot be read.
    #[must_use]
    pub fn peek(config: &ClusterConfig) -> Option<Vec<MetaRecord>> {
        let etcd = config.etcd()?;
        let base = format!("{}{}/", etcd.prefix, config.name());
        let found = EtcdApi::new(config, etcd).ok()?.read(&base).ok()?;
        decode_pages(&parse_keys(&base, found).ok()?.1).ok()
    }

    /// The term in which the rows may be written.
    #[must_use]
    pub fn term(&self) -> Arc<LeadershipTerm> {
        self.term.clone()
    }

    /// Deletes all rows, after they have been migrated elsewhere.
    ///
    /// # Errors
    /// As for `commit`.
    pub fn clear(&mut self) -> Result<(), MetaStoreError> {
        let mut empty: BTreeMap<RowPageId, RowPage> = BTreeMap::new();
        empty.extend(self.pages.keys().map(|&id| (id, RowPage::new())));
        self.commit_pages(empty)
    }

    /// Writes `pages` durably, as one batch.
    fn commit_pages(
        &mut self,
        mut pages: BTreeMap<RowPageId, RowPage>,
    ) -> Result<(), MetaStoreError> {
        let (mut values, mut references) = (Vec::new(), self.references.clone());
        for (&id, page) in &pages {
            let (key, mut value) = (page_key(&self.base, id), encoded(page));
            let committed = references.remove(&id);
            if is_extension(id.0) && value.len() > PART_BYTES {
                let reference = PagePartsLocation::next(committed, value.len());
                for (number, part) in reference.numbers().zip(value.chunks(PART_BYTES)) {
                    let key = page_key(&self.base, (id.0, number));
                    self.write(&[(key, envelope::wrap(part))], false)?;
                }
                references.insert(id, reference);
                value = reference.encode();
            }
            values.push((key, if is_extension(id.0) { envelope::wrap(&value) } else { value }));
        }
        self.newest = self.write(&values, true)?;
        self.references = references;
        self.batches += 1;
        self.pages.append(&mut pages);
        Ok(())
    }

    /// Writes `keys`, either as the next batch or as parts that precede it. Returns the revision.
    fn write(&self, keys: &[(String, Vec<u8>)], is_batch: bool) -> Result<i64, MetaStoreError> {
        let batch_key = format!("{}batch", self.base);
        let mark = format!("{}.{}", self.term.number, self.batches + 1);
        let conditions = [
            TxnCompare::Value { key: &self.term.key, value: &self.term.value },
            TxnCompare::Modified { key: &batch_key, at: self.newest },
        ];
        let puts = keys.iter().map(|(key, value)| TxnPut { key, value, lease: None });
        let mark_put = TxnPut { key: &batch_key, value: mark.as_bytes(), lease: None };
        let puts: Vec<TxnPut<'_>> = puts.chain(is_batch.then_some(mark_put)).collect();
        // The outcome may be unknown when the term is given up. That is safe: the batch can only be
        // applied within this term, and the next term starts by reading the rows.
        let deposed = |reason: String| {
            self.term.abandon(&reason);
            MetaStoreError::Deposed { reason }
        };
        let found = match retry(&self.term, || self.api.transact(&conditions, &puts)) {
            Ok(TxnResult::Committed { revision }) => return Ok(revision),
            Ok(TxnResult::CompareFailed { found }) => found,
            // The term is kept, because no other metaserver could start one in a full etcd.
            Err(EtcdCallError::Full) => return Err(MetaStoreError::EtcdFull),
            Err(error) => return Err(deposed(format!("cannot write its state to etcd: {error}"))),
        };
        let holds = |key: &str, value: &str| {
            found.iter().find(|it| it.key == key.as_bytes() && it.value == value.as_bytes())
        };
        if holds(&self.term.key, &self.term.value).is_none() {
            return Err(deposed("another metaserver has taken over".to_owned()));
        }
        // An earlier attempt may have been applied, and its response lost.
        holds(&batch_key, &mark).map(|batch| batch.modified).ok_or_else(|| {
            deposed("its state in etcd was replaced, for example by a snapshot restore".to_owned())
        })
    }
}

/// Retries `call` with backoff until it succeeds, etcd is full, the term ends or `OUTAGE_TIMEOUT`
/// passes.
fn retry<T>(
    term: &LeadershipTerm,
    call: impl Fn() -> Result<T, EtcdCallError>,
) -> Result<T, EtcdCallError> {
    let (started, mut backoff, mut is_logged) = (clock::now(), RetryBackoff::new(), false);
    loop {
        let error = match call() {
            Err(error) if error != EtcdCallError::Full => error,
            outcome => return outcome,
        };
        if term.has_ended() || clock::now().since(started) > OUTAGE_TIMEOUT {
            return Err(error);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!("{error}; retrying");
        }
        backoff.wait();
    }
}

impl MetaStore for EtcdRows {
    fn commit(&mut self, records: &[MetaRecord]) -> Result<(), MetaStoreError> {
        let mut changed: BTreeMap<RowPageId, RowPage> = BTreeMap::new();
        for record in records {
            let (kind, number) = row(record);
            let id = page_of(kind, number);
            let known = || self.pages.get(&id).cloned().unwrap_or_default();
            let page = changed.entry(id).or_insert_with(known);
            if let MetaRecord::RecoveryForgotten(_) = record {
                page.remove(&number);
            } else {
                page.insert(number, encode(record));
            }
        }
        self.commit_pages(changed)
    }

    fn records(&self) -> Vec<MetaRecord> {
        decode_pages(&self.pages).expect("the rows were validated when read or written")
    }

    fn on_deposed(&mut self, callback: Box<dyn FnOnce(MetaStoreError) + Send>) {
        self.term.on_end(Box::new(|reason| callback(MetaStoreError::Deposed { reason })));
    }
}

/// The location of the rows, for messages.
#[must_use]
pub fn location(config: &ClusterConfig) -> PathBuf {
    let etcd = config.etcd();
    let endpoints = etcd.map(|it| it.endpoints.join(", ")).unwrap_or_default();
    PathBuf::from(format!("etcd ({endpoints})"))
}

/// The page of a row. Version 0.2.0 reads only page 0 of an extension kind, and the parts that it
/// names. An optional page must therefore be smaller than `PART_BYTES`.
fn page_of(kind: u8, number: u64) -> RowPageId {
    let page = if is_extension(kind) { is_optional(kind).into() } else { number % PAGES };
    (kind, u8::try_from(page).expect("there are few pages"))
}

fn page_key(base: &str, id: RowPageId) -> String {
    let (kind, page) = id;
    format!("{base}rows/{kind}.{page}")
}

fn decode_pages(pages: &BTreeMap<RowPageId, RowPage>) -> Result<Vec<MetaRecord>, RowDecodeError> {
    let mut rows = BTreeMap::new();
    for (&(kind, _), page) in pages {
        for (&number, value) in page {
            rows.insert((kind, number), decode_known((kind, number), value)?);
        }
    }
    Ok(rows.into_values().flatten().collect())
}

/// Parses the stored keys into the latest batch's revision, the pages, and the references to parts.
fn parse_keys(
    base: &str,
    found: Vec<EtcdKeyValue>,
) -> Result<(i64, BTreeMap<RowPageId, RowPage>, PagePartsIndex), RowDecodeError> {
    let (mut newest, mut pages, mut extensions) = (0, BTreeMap::new(), BTreeMap::new());
    for EtcdKeyValue { key, value, modified, .. } in found {
        let name = std::str::from_utf8(&key).ok().and_then(|it| it.strip_prefix(base));
        match name {
            Some("active") => {}
            Some("batch") => newest = modified,
            name => {
                let name = name.unwrap_or("?");
                let numbers = name.strip_prefix("rows/").and_then(|it| it.split_once('.'));
                let id = numbers.and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
                let id: RowPageId =
                    id.ok_or_else(|| RowDecodeError::Unknown(format!("unknown key {name}")))?;
                let own = page(name, &value)?;
                if !is_extension(id.0) {
                    pages.insert(id, own);
                } else if let Some(value) = envelope::unwrap(&value) {
                    extensions.insert(id, value.to_vec());
                }
            }
        }
    }
    let mut references = PagePartsIndex::new();
    let is_page = |id: RowPageId| id == page_of(id.0, 0) && id.0 != registry::KIND;
    for (&id, value) in extensions.iter().filter(|(id, _)| is_page(**id)) {
        let name = page_key("", id);
        let Some(reference) = PagePartsLocation::decode(value) else {
            pages.insert(id, page(&name, value)?);
            continue;
        };
        let parts = reference.numbers().map(|it| extensions.get(&(id.0, it)).map(Vec::as_slice));
        let parts: Option<Vec<&[u8]>> = parts.collect();
        let parts =
            parts.ok_or_else(|| RowDecodeError::Corrupt(format!("a part of {name} is missing")))?;
        pages.insert(id, page(&name, &parts.concat())?);
        references.insert(id, reference);
    }
    Ok((newest, pages, references))
}

fn encoded(page: &RowPage) -> Vec<u8> {
    encode_after(vec![FORMAT], page)
}

fn page(name: &str, value: &[u8]) -> Result<RowPage, RowDecodeError> {
    match value.split_first() {
        Some((&FORMAT, rows)) => postcard::from_bytes(rows).map_err(|error| {
            RowDecodeError::Corrupt(format!("cannot decode {name}: {}", describe(&error)))
        }),
        Some((&other, _)) => Err(RowDecodeError::UnsupportedFormat(other)),
        None => Err(RowDecodeError::Corrupt(format!("{name} is empty"))),
    }
}

fn row_error(path: &std::path::Path, error: RowDecodeError) -> MetaStoreError {
    let path = path.to_owned();
    match error {
        RowDecodeError::Corrupt(detail) => MetaStoreError::Corrupt { path, detail },
        RowDecodeError::Unknown(detail) => MetaStoreError::Unknown { path, detail },
        RowDecodeError::UnsupportedFormat(found) => {
            MetaStoreError::UnsupportedFormat { path, found }
        }
    }
}
