//! Parses a test matrix: a text that lists workloads, nemeses, levels and modes, and expands to all
//! their combinations.

use std::time::Duration;

use quorate_types::{Ladder, Mode, parse_duration};

use crate::error::LabError;
use crate::nemesis::Nemesis;
use crate::workload::WorkloadKind;

/// The quick matrix, which takes at most eight minutes on two cores.
pub const QUICK: &str = include_str!("../matrix/quick.txt");
/// The full matrix, meant to run overnight.
pub const NIGHTLY: &str = include_str!("../matrix/nightly.txt");
/// Maximum runs in one matrix.
pub const CELLS_MAX: usize = 2000;

/// Selects a column's default.
const DEFAULT_MARKER: &str = "-";

/// One run of a matrix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The workload that clients run.
    pub workload: WorkloadKind,
    /// The nemeses, which run concurrently.
    pub nemeses: Vec<Nemesis>,
    /// The consistency level; `None` uses the workload's default.
    pub level: Option<Ladder>,
    /// The keyspace mode; `None` uses the workload's default.
    pub mode: Option<Mode>,
}

impl Cell {
    /// The nemeses' names joined with `+`, or `none`.
    pub fn nemesis_names(&self) -> String {
        let names: Vec<&str> = self.nemeses.iter().map(|nemesis| nemesis.name()).collect();
        if names.is_empty() { "none".to_owned() } else { names.join("+") }
    }
}

/// A parsed matrix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Matrix {
    /// The runs, in order.
    pub cells: Vec<Cell>,
    /// The load duration of each run, if the text specifies one.
    pub time: Option<Duration>,
}

/// Parses a matrix.
///
/// # Errors
///
/// [`LabError::Refused`] gives the line and the problem.
pub fn parse(text: &str) -> Result<Matrix, LabError> {
    let mut matrix = Matrix::default();
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        let line_error = |message: String| {
            let hint = "expected WORKLOADS NEMESES LEVELS MODES as comma-separated lists, or `-` for the default";
            LabError::refused(format!("line {}: {message}", number + 1), hint)
        };
        match words.as_slice() {
            [] => {}
            ["time", time] => {
                let time = parse_duration(time).map_err(|error| line_error(error.to_string()))?;
                matrix.time = Some(time);
            }
            [workloads, nemeses, levels, modes] => {
                let cells = product([workloads, nemeses, levels, modes]).map_err(line_error)?;
                matrix.cells.extend(cells);
            }
            _ => {
                return Err(line_error(format!("unexpected number of fields: {}", words.len())));
            }
        }
    }
    if matrix.cells.is_empty() || matrix.cells.len() > CELLS_MAX {
        let message =
            format!("the matrix has {} runs, but must have 1 to {CELLS_MAX}", matrix.cells.len());
        return Err(LabError::refused(message, ""));
    }
    Ok(matrix)
}

fn product([workloads, nemeses, levels, modes]: [&str; 4]) -> Result<Vec<Cell>, String> {
    let mut cells = Vec::new();
    for workload in workloads.split(',') {
        for nemeses in nemeses.split(',') {
            for level in levels.split(',') {
                for mode in modes.split(',') {
                    cells.push(cell([workload, nemeses, level, mode])?);
                }
            }
        }
    }
    Ok(cells)
}

fn cell([workload, nemeses, level, mode]: [&str; 4]) -> Result<Cell, String> {
    let is_default = |word: &str| word == DEFAULT_MARKER;
    let nemeses = match nemeses {
        "none" => Vec::new(),
        names => names.split('+').map(str::parse).collect::<Result<_, _>>()?,
    };
    let level = if is_default(level) {
        None
    } else {
        Some(level.parse::<Ladder>().map_err(|error| error.to_string())?)
    };
    let mode = if is_default(mode) {
        None
    } else {
        Some(mode.parse::<Mode>().map_err(|error| error.to_string())?)
    };
    Ok(Cell { workload: workload.parse()?, nemeses, level, mode })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn built_in_matrices_parse() {
        assert!(parse(QUICK).unwrap().cells.len() >= 20);
        assert!(parse(NIGHTLY).unwrap().cells.len() >= 96);
    }

    #[test]
    fn lists_expand_to_all_combinations() {
        let matrix = parse("time 3s\nregister,bank kill,halves+pause - mixed # both\n").unwrap();
        assert_eq!(matrix.time, Some(Duration::from_secs(3)));
        let names: Vec<String> = matrix.cells.iter().map(Cell::nemesis_names).collect();
        assert_eq!(names, ["kill", "halves+pause", "kill", "halves+pause"]);
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, expected) in [
            ("", "0 runs"),
            ("register kill", "line 1"),
            ("\nregister gremlin - -", "line 2"),
            ("register kill eventual:never -", "line 1"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
