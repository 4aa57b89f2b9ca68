//! Version 0.2: its data directories and its files.

mod directories;
mod files;

use super::V0_2;
