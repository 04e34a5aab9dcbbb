//! Backs up and restores the files of volumes.
