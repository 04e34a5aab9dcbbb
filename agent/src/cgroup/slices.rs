//! A thin client that manages slices through systemd's D-Bus API. Limits must be set through
//! systemd, because systemd overwrites direct changes to the cgroup files.

use anyhow::Context as _;
use futures::StreamExt;
use zbus::{Connection, OwnedObjectPath, Proxy, Variant};

use super::files::Conversion;
use crate::dbus;
use crate::runtime::Limits;

/// systemd's value for "no limit".
const INFINITY: u64 = u64::MAX;

/// Client of systemd's D-Bus API.
pub(crate) struct Systemd {
    manager: Proxy<'static>,
}

/// One property of a systemd unit, as its name and its value.
type Property = (&'static str, Variant<'static>);

impl Systemd {
    /// Connects to the bus at `address`, or to the system bus if `address` is `None`.
    pub(crate) async fn connect(address: Option<&str>) -> anyhow::Result<Self> {
        let bus: Connection = dbus::connect(address).await?;
        let manager = Proxy::new(
            &bus,
            "org.freedesktop.systemd1",
            "/org/freedesktop/systemd1",
            "org.freedesktop.systemd1.Manager",
        )
        .await?;
        Ok(Self { manager })
    }

    /// Starts a slice with these limits, or updates the limits if the slice is already active. The
    /// slice does not survive a reboot.
    pub(crate) async fn ensure(
        &self,
        slice: &str,
        uid: &str,
        limits: &Limits,
        unified: Option<Conversion>,
    ) -> anyhow::Result<()> {
        let mut unit_properties = systemd_properties_for_limits(limits, unified);
        if self.is_active(slice).await {
            let set = self.manager.call("SetUnitProperties", &(slice, true, unit_properties)).await;
            return set
                .map_err(dbus::without_source)
                .with_context(|| format!("systemd cannot update the limits of {slice}"));
        }
        unit_properties.extend([
            ("Description", Variant::from(format!("Pod {uid} of Skiff"))),
            ("DefaultDependencies", Variant::from(false)),
            ("CPUAccounting", Variant::from(true)),
            ("MemoryAccounting", Variant::from(true)),
            ("TasksAccounting", Variant::from(true)),
        ]);
        let others: Vec<(&str, Vec<Property>)> = Vec::new();
        self.run_job("StartTransientUnit", slice, &(slice, "replace", unit_properties, others))
            .await
    }

    /// Stops the systemd slice (the unit that manages a pod's cgroup) named `slice`, which also
    /// removes it. It is not an error if the slice does not exist.
    pub(crate) async fn stop(&self, slice: &str) -> anyhow::Result<()> {
        self.run_job("StopUnit", slice, &(slice, "replace")).await
    }

    async fn is_active(&self, slice: &str) -> bool {
        let unit: Result<OwnedObjectPath, _> = self.manager.call("GetUnit", &(slice,)).await;
        let Ok(path) = unit else { return false };
        let bus = self.manager.connection();
        let destination = self.manager.destination().to_owned();
        let unit = Proxy::new(bus, destination, path, "org.freedesktop.systemd1.Unit").await;
        let Ok(unit) = unit else { return false };
        unit.get_property::<String>("ActiveState").await.is_ok_and(|state| state == "active")
    }

    /// Calls a systemd method that starts a job, and waits until the job has finished.
    async fn run_job<B>(&self, method: &str, slice: &str, body: &B) -> anyhow::Result<()>
    where
        B: serde::Serialize + zbus::DynamicType,
    {
        let failed = || format!("the systemd call {method} failed for {slice}");
        let signals = self.manager.receive_signal("JobRemoved").await;
        let mut finished_jobs = signals.map_err(dbus::without_source).with_context(failed)?;
        let subscribed: zbus::Result<()> = self.manager.call("Subscribe", &()).await;
        subscribed.map_err(dbus::without_source).with_context(failed)?;
        let reply: Result<OwnedObjectPath, zbus::Error> = self.manager.call(method, body).await;
        let job = match reply {
            Err(error) if is_no_such_unit(&error) => return Ok(()),
            reply => reply.map_err(dbus::without_source).with_context(failed)?,
        };
        let wait = async {
            while let Some(message) = finished_jobs.next().await {
                let (_, path, _, result): (u32, OwnedObjectPath, String, String) =
                    message.body().deserialize()?;
                if path == job {
                    anyhow::ensure!(
                        result == "done",
                        "systemd's job finished with the result {result:?}"
                    );
                    return Ok(());
                }
            }
            anyhow::bail!("the D-Bus connection is closed")
        };
        tokio::time::timeout(dbus::REPLY_TIMEOUT, wait)
            .await
            .with_context(failed)?
            .with_context(failed)
    }
}

/// Returns whether `error` says that the systemd unit does not exist.
fn is_no_such_unit(error: &zbus::Error) -> bool {
    matches!(error, zbus::Error::MethodError(name, ..)
        if name.as_str() == "org.freedesktop.systemd1.NoSuchUnit")
}

/// Converts `limits` to the properties of a systemd slice. `unified` is the formula for CPU weights
/// on cgroup v2, and `None` on cgroup v1.
fn systemd_properties_for_limits(limits: &Limits, unified: Option<Conversion>) -> Vec<Property> {
    let number = |value: i64| u64::try_from(value).unwrap_or_default();
    let limit_or_infinity = |value: Option<i64>| Variant::from(value.map_or(INFINITY, number));
    let shares = limits.cpu_shares.unwrap_or(1024);
    // Convert the quota from microseconds per 100 ms to microseconds per second. Round it up to a
    // hundredth of a CPU, which is the precision that systemd uses.
    let quota =
        limits.cpu_quota_us.map(|quota| (quota.saturating_add(999) / 1_000).saturating_mul(10_000));
    let cpu_weight = match unified {
        Some(conversion) => ("CPUWeight", Variant::from(number(conversion.weight(shares)))),
        None => ("CPUShares", Variant::from(number(shares))),
    };
    let memory = if unified.is_some() { "MemoryMax" } else { "MemoryLimit" };
    vec![
        cpu_weight,
        ("CPUQuotaPerSecUSec", limit_or_infinity(quota)),
        (memory, limit_or_infinity(limits.memory_bytes)),
        ("TasksMax", limit_or_infinity(limits.pids)),
    ]
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::{DBUS, skipped};

    use super::super::fake_systemd::FakeSystemd;
    use super::*;

    #[test]
    fn limits_are_properties_of_a_slice() {
        let limits = Limits {
            cpu_shares: Some(102),
            cpu_quota_us: Some(1_234),
            memory_bytes: Some(64 << 20),
            ..Limits::default()
        };
        let properties_for = |unified: bool| -> Vec<(&str, u64)> {
            let all = systemd_properties_for_limits(&limits, unified.then_some(Conversion::Linear))
                .into_iter();
            all.map(|(name, value)| (name, u64::try_from(value).unwrap())).collect()
        };
        let quota = ("CPUQuotaPerSecUSec", 20_000);
        let tasks = ("TasksMax", INFINITY);
        assert_eq!(properties_for(true), [("CPUWeight", 4), quota, ("MemoryMax", 64 << 20), tasks]);
        assert_eq!(
            properties_for(false),
            [("CPUShares", 102), quota, ("MemoryLimit", 64 << 20), tasks]
        );
    }

    #[tokio::test]
    async fn a_running_slice_is_updated() {
        if skipped(DBUS) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let fake = FakeSystemd::start(dir.path()).await;
        let systemd = Systemd::connect(Some(&fake.bus.address)).await.unwrap();
        let slice = "system-skiff_1_u.slice";
        for memory in [64 << 20, 32 << 20] {
            let limits = Limits { memory_bytes: Some(memory), ..Limits::default() };
            systemd.ensure(slice, "u", &limits, Some(Conversion::Fitted)).await.unwrap();
            let expected =
                systemd_properties_for_limits(&limits, Some(Conversion::Fitted)).into_iter();
            let expected =
                expected.map(|(name, value)| (name.to_owned(), u64::try_from(value).unwrap()));
            assert_eq!(fake.limits(slice), Some(expected.collect()));
        }
        for _ in 0..2 {
            systemd.stop(slice).await.unwrap();
            assert_eq!(fake.limits(slice), None);
        }
    }
}
