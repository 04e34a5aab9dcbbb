//! Flags for a node's resources, eviction and image garbage collection. The flags have the same
//! names as in the kubelet.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use skiff_agent::config::GcThresholds;
use skiff_agent::config::thresholds::{
    Bounds, Graces, Thresholds, read_duration, read_graces, read_reclaims, read_thresholds,
};
use skiff_api::quantity::Quantity;

/// The resources that `--system-reserved` and `--kube-reserved` can reserve.
const RESERVABLE_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// Maps the name of a resource, such as `cpu`, to an amount.
pub(crate) type Amounts = BTreeMap<String, Quantity>;

/// The flags that specify how a node shares the machine's resources with its pods.
#[derive(Debug, Clone, Args)]
pub(crate) struct ResourceArgs {
    /// Maximum number of pods on the node
    #[arg(long, value_name = "N", env = "SKIFF_MAX_PODS", default_value_t = 110,
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_pods: u32,
    /// Maximum number of processes in each pod, or -1 for no limit
    ///
    /// Without this flag, pods have no limit, but each container may use a quarter of the machine's
    /// maximum number of processes.
    #[arg(long, value_name = "N", env = "SKIFF_POD_MAX_PIDS", value_parser = parse_pid_limit,
          allow_negative_numbers = true)]
    pub(crate) pod_max_pids: Option<i64>,
    /// Extended resources that the node offers, such as example.com/dongle=4
    #[arg(long, value_name = "NAME=N,…", env = "SKIFF_EXTENDED_RESOURCE", value_delimiter = ',',
          value_parser = parse_extended_resource)]
    pub(crate) extended_resource: Vec<(String, String)>,
    /// Resources reserved for the operating system, such as cpu=100m,memory=200Mi
    ///
    /// Pods cannot use these resources.
    #[arg(long, value_name = "NAME=AMOUNT,…", env = "SKIFF_SYSTEM_RESERVED",
          value_parser = parse_amounts)]
    pub(crate) system_reserved: Option<Amounts>,
    /// Resources reserved for Skiff and Docker, such as cpu=100m,memory=200Mi
    ///
    /// Pods cannot use these resources.
    #[arg(long, value_name = "NAME=AMOUNT,…", env = "SKIFF_KUBE_RESERVED",
          value_parser = parse_amounts)]
    pub(crate) kube_reserved: Option<Amounts>,
    /// Evict pods immediately if a free resource falls below its threshold, such as
    /// `memory.available<100Mi`
    ///
    /// The default thresholds are 100Mi of memory, 10% or 5Gi of a disk (whichever is less), and 5%
    /// of inodes and process ids. This flag replaces all default thresholds, and an empty value
    /// turns them off.
    #[arg(long, value_name = "SIGNAL<AMOUNT,…", env = "SKIFF_EVICTION_HARD", value_parser = read_thresholds)]
    pub(crate) eviction_hard: Option<Bounds>,
    /// Evict pods if a free resource stays below its threshold for a grace period
    ///
    /// Each threshold needs a grace period in --eviction-soft-grace-period.
    #[arg(long, value_name = "SIGNAL<AMOUNT,…", env = "SKIFF_EVICTION_SOFT", value_parser = read_thresholds)]
    pub(crate) eviction_soft: Option<Bounds>,
    /// How long a resource may stay below its --eviction-soft threshold, such as
    /// memory.available=1m30s
    #[arg(long, value_name = "SIGNAL=DURATION,…", env = "SKIFF_EVICTION_SOFT_GRACE_PERIOD",
          value_parser = read_graces)]
    pub(crate) eviction_soft_grace_period: Option<Graces>,
    /// Maximum number of seconds that a pod gets to exit when a soft threshold evicts it
    ///
    /// If you set -1, each pod gets the grace period from its own spec.
    #[arg(
        long,
        value_name = "SECONDS",
        env = "SKIFF_EVICTION_MAX_POD_GRACE_PERIOD",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    pub(crate) eviction_max_pod_grace_period: i64,
    /// Additional amount above an eviction threshold that must be free before the shortage is over
    ///
    /// For example, assume that pods are evicted when less than 100Mi of memory is free. With
    /// memory.available=50Mi, the eviction then continues until 150Mi is free.
    #[arg(long, value_name = "SIGNAL=AMOUNT,…", env = "SKIFF_EVICTION_MINIMUM_RECLAIM",
          value_parser = read_reclaims)]
    pub(crate) eviction_minimum_reclaim: Option<Bounds>,
    /// How long the node keeps a condition such as MemoryPressure after the shortage is over
    #[arg(long, value_name = "DURATION", env = "SKIFF_EVICTION_PRESSURE_TRANSITION_PERIOD",
          default_value = "5m", value_parser = read_duration)]
    pub(crate) eviction_pressure_transition_period: Duration,
    /// Disk usage in percent at which Skiff starts to delete its unused images
    ///
    /// If you set 100, Skiff deletes images only under disk pressure.
    #[arg(long, value_name = "PERCENT", env = "SKIFF_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85,
          value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) image_gc_high_threshold: u8,
    /// Disk usage in percent at which Skiff stops deleting unused images
    #[arg(long, value_name = "PERCENT", env = "SKIFF_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80,
          value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) image_gc_low_threshold: u8,
    /// Minimum time for which an image must be unused before Skiff may delete it
    #[arg(long, value_name = "DURATION", env = "SKIFF_MINIMUM_IMAGE_TTL_DURATION",
          default_value = "2m", value_parser = read_duration)]
    pub(crate) minimum_image_ttl_duration: Duration,
    /// Directory below which the node reads hardware data from proc and sys; only for tests
    #[arg(long, value_name = "DIR", env = "SKIFF_HARDWARE_ROOT", default_value = "/", hide = true)]
    pub(crate) hardware_root: std::path::PathBuf,
}

impl ResourceArgs {
    /// Checks that the flags can be combined. The error explains how to fix them.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let high = self.image_gc_high_threshold;
        let low = self.image_gc_low_threshold;
        if low >= high {
            bail!(
                "--image-gc-low-threshold {low} is not below --image-gc-high-threshold {high}; \
                 Skiff deletes images from the high threshold down to the low one, so choose a \
                 lower value"
            );
        }
        let Thresholds { soft, soft_grace, .. } = self.thresholds();
        if let Some(signal) = soft.keys().find(|signal| !soft_grace.contains_key(*signal)) {
            let name = signal.name();
            bail!(
                "--eviction-soft {name} has no grace period; add --eviction-soft-grace-period \
                 {name}=1m30s"
            );
        }
        if let Some(signal) = soft_grace.keys().find(|signal| !soft.contains_key(*signal)) {
            let name = signal.name();
            bail!(
                "--eviction-soft-grace-period {name} has no threshold; add --eviction-soft \
                 '{name}<AMOUNT' to set one. Or, if you do not need this grace period, leave it \
                 out"
            );
        }
        Ok(())
    }

    /// Returns the eviction thresholds that the flags specify.
    pub(crate) fn thresholds(&self) -> Thresholds {
        let default = Thresholds::default();
        Thresholds {
            hard: self.eviction_hard.clone().unwrap_or(default.hard),
            soft: self.eviction_soft.clone().unwrap_or_default(),
            soft_grace: self.eviction_soft_grace_period.clone().unwrap_or_default(),
            soft_pod_grace: self.eviction_max_pod_grace_period,
            reclaim: self.eviction_minimum_reclaim.clone().unwrap_or_default(),
            transition: self.eviction_pressure_transition_period,
        }
    }

    /// Returns the thresholds for image garbage collection that the flags specify.
    pub(crate) fn image_gc(&self) -> GcThresholds {
        GcThresholds {
            high_percent: self.image_gc_high_threshold,
            low_percent: self.image_gc_low_threshold,
            least_age: self.minimum_image_ttl_duration,
        }
    }

    /// Returns the resources that pods cannot use, which are the sum of `--system-reserved` and
    /// `--kube-reserved`.
    pub(crate) fn reserved(&self) -> Amounts {
        let mut totals = Amounts::new();
        for (name, amount) in self.system_reserved.iter().chain(&self.kube_reserved).flatten() {
            let total = totals.remove(name).unwrap_or_else(|| Quantity::from_units(0));
            let sum = Quantity::from_millis(total.millis().saturating_add(amount.millis()));
            totals.insert(name.clone(), sum);
        }
        totals
    }
}

fn parse_pid_limit(text: &str) -> anyhow::Result<i64> {
    match text.parse() {
        Ok(count) if count > 0 || count == -1 => Ok(count),
        _ => bail!("expected a number above 0, or -1 for no limit"),
    }
}

/// Parses amounts of resources, such as `cpu=100m,memory=200Mi`.
fn parse_amounts(text: &str) -> anyhow::Result<Amounts> {
    let mut amounts = Amounts::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, amount) =
            part.split_once('=').ok_or_else(|| anyhow!("{part:?} is not of the form cpu=100m"))?;
        if !RESERVABLE_RESOURCES.contains(&name) {
            bail!(
                "cannot reserve {name:?}, because it is not one of {}",
                RESERVABLE_RESOURCES.join(", ")
            );
        }
        let amount: Option<Quantity> = amount.parse().ok();
        let amount = amount.filter(|amount| !amount.is_negative()).ok_or_else(|| {
            anyhow!("{part:?} has no amount such as 100m or 200Mi, or its amount is negative")
        })?;
        amounts.insert(name.to_owned(), amount);
    }
    Ok(amounts)
}

/// Parses an extended resource and its count, such as `example.com/dongle=4`.
fn parse_extended_resource(text: &str) -> anyhow::Result<(String, String)> {
    let (name, count) =
        text.split_once('=').context("expected NAME=N such as example.com/dongle=4")?;
    let domain =
        name.split_once('/').filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty());
    if domain.is_none_or(|(domain, _)| domain.ends_with("kubernetes.io")) {
        bail!(
            "{name:?} is not a valid extended resource; the name needs a domain other than \
             kubernetes.io, such as example.com/dongle"
        );
    }
    match count.parse::<u32>() {
        Ok(count) => Ok((name.to_owned(), count.to_string())),
        Err(_) => bail!("{count:?} is not a whole number"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use skiff_agent::config::thresholds::Signal;

    use super::*;
    use crate::skiff::args::{Cli, Command};

    fn parse_resource_flags(flags: &[&str]) -> anyhow::Result<ResourceArgs> {
        let arguments = ["skiff", "up"].iter().chain(flags);
        let Command::Up(args) = Cli::try_parse_from(arguments)?.command else { bail!("not up") };
        args.node.resources.check().map(|()| args.node.resources)
    }

    #[test]
    fn the_defaults_apply_without_flags() {
        let args = parse_resource_flags(&[]).unwrap();
        assert_eq!(args.thresholds(), Thresholds::default());
        assert_eq!(args.image_gc(), GcThresholds::default());
        assert!(args.reserved().is_empty());
        assert_eq!((args.max_pods, args.pod_max_pids), (110, None));
    }

    #[test]
    fn flags_replace_the_defaults() {
        let args = parse_resource_flags(&[
            "--eviction-hard=memory.available<1Gi",
            "--eviction-soft=nodefs.available<20%",
            "--eviction-soft-grace-period=nodefs.available=2m",
            "--eviction-pressure-transition-period=10s",
            "--eviction-max-pod-grace-period=-1",
            "--system-reserved=cpu=100m,memory=200Mi",
            "--kube-reserved=memory=56Mi",
            "--pod-max-pids=-1",
            "--minimum-image-ttl-duration=10s",
            "--extended-resource=example.com/dongle=4",
        ])
        .unwrap();
        let thresholds = args.thresholds();
        assert_eq!(thresholds.hard.len(), 1, "it replaces all defaults");
        assert_eq!(thresholds.soft_grace[&Signal::Nodefs], Duration::from_secs(120));
        assert_eq!(thresholds.transition, Duration::from_secs(10));
        assert_eq!(thresholds.soft_pod_grace, -1);
        let reserved = args.reserved();
        assert_eq!(reserved["cpu"].millis(), 100);
        assert_eq!(reserved["memory"].bytes(), 256 << 20);
        assert_eq!(args.pod_max_pids, Some(-1));
        assert_eq!(args.image_gc().least_age, Duration::from_secs(10));
        assert_eq!(args.extended_resource, [("example.com/dongle".into(), "4".into())]);
        let off = parse_resource_flags(&["--eviction-hard="]).unwrap();
        assert!(off.thresholds().hard.is_empty());
    }

    #[test]
    fn errors_name_the_flag_and_a_valid_value() {
        let cases = [
            ("--eviction-hard=memory<1Gi", "--eviction-hard", "memory.available"),
            ("--eviction-hard=memory.available=1Gi", "--eviction-hard", "memory.available<100Mi"),
            ("--eviction-soft=pid.available<10", "--eviction-soft", "pid.available=1m30s"),
            (
                "--eviction-soft-grace-period=pid.available=5s",
                "--eviction-soft-grace-period",
                "leave it out",
            ),
            (
                "--eviction-pressure-transition-period=5",
                "--eviction-pressure-transition-period",
                "90s",
            ),
            ("--image-gc-high-threshold=80", "--image-gc-high-threshold", "the low one"),
            ("--image-gc-high-threshold=101", "--image-gc-high-threshold", "0..=100"),
            ("--max-pods=0", "--max-pods", "1.."),
            ("--pod-max-pids=0", "--pod-max-pids", "-1"),
            ("--system-reserved=gpu=1", "--system-reserved", "cpu, memory"),
            ("--kube-reserved=cpu=-1", "--kube-reserved", "100m"),
            ("--extended-resource=dongle=4", "--extended-resource", "example.com/dongle"),
            ("--extended-resource=example.com/dongle=1.5", "--extended-resource", "whole number"),
        ];
        for (flag, named, fix) in cases {
            let error = parse_resource_flags(&[flag]).unwrap_err().to_string();
            assert!(error.contains(named) && error.contains(fix), "{flag}: {error}");
        }
    }
}
