//! Starts, repairs and removes masters.
