//! Bugs that users have reported for the recovery, restore and setup tools of other systems.

mod recovery;
mod tools;
