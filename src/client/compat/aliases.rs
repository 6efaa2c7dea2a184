//! Method names from versions 0.1.0 and 0.1.1, kept as hidden aliases.
//!
//! They are not deprecated, so that existing applications compile without warnings.

use std::time::Duration;

use crate::{
    AskError, CasAnswer, Expect, Key, Lease, Lock, Position, ReadWithTtl, Result, Session, Stat,
    Value, Write, WriteStatus,
};

impl Session {
    #[doc(hidden)]
    pub async fn look(&self, key: impl Into<Key>) -> Result<ReadWithTtl> {
        self.get_with_ttl(key).await
    }

    #[doc(hidden)]
    pub async fn measure(&self, key: impl Into<Key>) -> Result<Stat> {
        self.stat(key).await
    }

    #[doc(hidden)]
    pub async fn fate(
        &self,
        key: impl Into<Key>,
        write: Position,
    ) -> std::result::Result<WriteStatus, AskError> {
        self.write_status(key, write).await
    }

    #[doc(hidden)]
    pub async fn put_for(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Write> {
        self.put_with_ttl(key, value, ttl).await
    }

    #[doc(hidden)]
    pub async fn cas_for(
        &self,
        key: impl Into<Key>,
        expect: Expect,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<CasAnswer> {
        self.cas_with_ttl(key, expect, value, ttl).await
    }
}

impl Lock {
    #[doc(hidden)]
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.ttl()
    }
}

impl Lease {
    #[doc(hidden)]
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.ttl()
    }
}
