//! Repository rules that rustfmt and clippy do not check, one module per subject.
//!
//! The checks read text and build nothing. Each lists all violations and names the fix.

#![allow(clippy::unwrap_used)]

mod declared_tests;
mod dependencies;
mod doc_references;
mod ignore_reasons;
mod impl_blocks;
mod instrumentation;
mod layers;
mod layout;
mod licences;
mod mutants;
mod repository;
mod seeded_schedules;
mod silent_skips;
mod style;
mod tokens;
mod versions;
mod vocabulary;
