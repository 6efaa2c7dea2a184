//! Creates, restores and deletes namespaces under two names, which change roles in each cycle.
//!
//! ```text
//!   source: create, write, back up, write, rotate the password, restore in place, delete
//!   target:                                              create, restore the source, write, delete
//! ```

use std::path::Path;

use anyhow::Result;

use super::admin::{Administrator, NamespaceSpec};
use super::contents::NamespaceContents;
use super::passwords::RevocationCause;
use super::tenant::Tenant;
use super::{NamespacesContext, PERIOD};
use crate::threads::lock;

const NAMES: [NamespaceSpec; 2] = [
    NamespaceSpec { name: "news", is_sharded: false },
    NamespaceSpec { name: "wiki", is_sharded: true },
];

/// Each name has had both roles, and has been used again, after this many cycles.
const CYCLES_MIN: u64 = 2;

const WRITES_BEFORE_BACKUP: usize = 3;

pub fn run(context: &NamespacesContext) -> Result<()> {
    let result = run_cycles(context);
    context.revoked.complete();
    result
}

fn run_cycles(context: &NamespacesContext) -> Result<()> {
    let [mut source, mut target] = NAMES.map(|spec| Administrator::new(context, spec));
    let backup = context.app.directory.join("namespaces-backup");
    let mut number = 0;
    while number < CYCLES_MIN || context.app.healed().is_none() {
        number += 1;
        let cycle = LifecycleRound { context, backup: &backup, number };
        let saved = cycle.restore_in_place(&mut source)?;
        cycle.restore_deleted(&mut target, source.spec.name, saved)?;
        std::mem::swap(&mut source, &mut target);
    }
    Ok(std::fs::remove_dir_all(backup)?)
}

struct LifecycleRound<'a> {
    context: &'a NamespacesContext,
    backup: &'a Path,
    number: u64,
}

impl<'a> LifecycleRound<'a> {
    /// Returns the keys that the namespace has in the backup.
    fn restore_in_place(&self, admin: &mut Administrator<'_>) -> Result<NamespaceContents> {
        let name = admin.spec.name;
        let mut tenant = self.create(admin)?;
        (0..WRITES_BEFORE_BACKUP).try_for_each(|_| tenant.write())?;
        self.pause();
        admin.back_up(self.backup)?;
        let saved = tenant.expected.clone();
        tenant.write()?;

        self.pause();
        let password = admin.add_password()?;
        tenant.check("with the previous password")?;
        let retired = tenant.switch_password(password);
        tenant.write()?;
        admin.retire_password()?;
        self.context.revoked.add(name, &retired, RevocationCause::Retired);
        lock(&self.context.report).rotated += 1;
        tenant.check("after a rotation")?;

        // The backup has the retired password, which must not return with the keys.
        self.pause();
        admin.restore(self.backup, name, true)?;
        tenant.expected = saved.clone();
        tenant.check("after a restore in place")?;
        self.delete(admin, &tenant)?;
        Ok(saved)
    }

    fn restore_deleted(
        &self,
        admin: &mut Administrator<'_>,
        source: &str,
        saved: NamespaceContents,
    ) -> Result<()> {
        let mut tenant = self.create(admin)?;
        self.pause();
        admin.restore(self.backup, source, false)?;
        tenant.expected = saved;
        tenant.check("after a restore of another namespace")?;
        tenant.write()?;
        tenant.check("after a write to restored keys")?;
        self.delete(admin, &tenant)
    }

    fn create(&self, admin: &mut Administrator<'_>) -> Result<Tenant<'a>> {
        let name = admin.spec.name;
        self.pause();
        let label = format!("{name}-{}", self.number);
        let mut tenant = Tenant::new(self.context, name, label, admin.create()?);
        tenant.check("after its creation")?;
        Ok(tenant)
    }

    fn delete(&self, admin: &Administrator<'_>, tenant: &Tenant<'_>) -> Result<()> {
        self.pause();
        admin.delete()?;
        let version = tenant.expected.version().cloned();
        let cause = RevocationCause::Deleted { version };
        self.context.revoked.add(admin.spec.name, tenant.password(), cause);
        Ok(())
    }

    /// Keeps the commands from dominating the load.
    fn pause(&self) {
        self.context.app.sleep_unless_healed(PERIOD.into());
        self.context.app.wait_while_suspended();
    }
}
