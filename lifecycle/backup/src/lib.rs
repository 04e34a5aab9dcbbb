//! Backs up and restores the files of volumes.

pub mod volumes;
