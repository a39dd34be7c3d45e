//! Arguments of `quorate simulate`, and formatting of the command that replays a plan.
//!
//! Running the simulations and reporting their results is left to the parent module.

use std::ops::Range;
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_simulate::{Family, FaultSelection, Options, Plan, ScheduledFault, Setting, Workload};
use quorate_types::parse_duration;
use quorate_types::planted::Bug;

const NODES: std::ops::RangeInclusive<usize> = 3..=7;
const SEEDS_DEFAULT: Range<u64> = 0..100;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  quorate simulate --for 30m
  quorate simulate --seeds 0..1000
  quorate simulate --seeds 0..200 --scenario crashes --work mixed
  quorate simulate --seeds 17 --trace

Scenarios: all (each seed picks some), calm, network, crashes, disks, clocks, topology, regions.
The scenario levels checks how consistency levels combine, and accidents checks copied, restored,
removed and foreign nodes. These two have their own workload, faults and duration. A scenario
refuses a setting that it does not use.

Workloads: model, strong-model and eventual-model send every kind of request to a keyspace with
random options. tokens, await, outcomes, prefixes, maps, last-write-wins, counters, leases, quota,
cache, sequential, lifetimes and removals are selections of those. Narrower ones are registers (a
strong keyspace), mixed (both stores on the same keys), siblings (an eventual keyspace),
transactions, sessions, watches, locks, fences, sets, batches, expiring, index, eventual-index,
unique, large-values and etcd. By default, each seed picks one of the first three, and some others.

Runs are deterministic: the same seed produces the same run. A failing run is shrunk, and the
command that replays it is printed. See docs/internals/simulation.md for how to debug a seed.

A sweep ends with three rates: failures of safety, of progress and of diagnosis. A delay on
unsupported hardware, or a wrong diagnosis while faults change, counts but is tolerated.

Exit codes: 0 no problems found, 1 problems found or too many seeds inconclusive, 2 usage error.")]
pub(in crate::cli) struct SimulateArgs {
    /// Seeds to run: a range A..B that excludes B, or a single seed [default: 0..100]
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    pub(super) seeds: Option<Range<u64>>,
    /// Start new seeds for this much real time, from a random seed or the first of --seeds
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, conflicts_with = "trace")]
    pub(super) sweep_time: Option<Duration>,
    /// Kind of faults to inject [default: all; with --for, a mix of the scenarios]
    #[arg(long, value_name = "NAME", value_parser = Family::from_name)]
    scenario: Option<Family>,
    /// Run only these workloads
    #[arg(long, value_name = "WORK[,…]", value_delimiter = ',', value_parser = Workload::from_name)]
    work: Vec<Workload>,
    /// Number of nodes, from 3 to 7 [default: chosen by the seed]
    #[arg(long, value_name = "N", value_parser = nodes)]
    nodes: Option<usize>,
    /// Number of clients [default: chosen by the seed]
    #[arg(long, value_name = "N")]
    clients: Option<usize>,
    /// Duration of the workload, in simulated time [default: chosen by the seed]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    time: Option<Duration>,
    /// Inject only these of the seed's faults, by number, with optional start time and duration; or `none`
    #[arg(long, value_name = "N[@START][+DURATION][,…]", value_parser = faults)]
    faults: Option<Faults>,
    /// Cluster and client settings [default: chosen by the seed]
    #[arg(long, value_name = "NAME=N[,…]", value_delimiter = ',', value_parser = Setting::parse)]
    settings: Vec<(&'static Setting, u64)>,
    /// Separate seed for random choices during the run [default: the seed]
    #[arg(long, value_name = "N")]
    course: Option<u64>,
    /// Compare replicas continuously, not only at the end [default: in one seed of ten]
    #[arg(long)]
    thorough: bool,
    /// Print how often the sweep reached each situation, and how many seeds reached each rare branch (probe)
    #[arg(long)]
    pub(super) situations: bool,
    /// Treat known failures like any other failure, so that they can be replayed and shrunk
    #[arg(long)]
    no_known_failures: bool,
    /// Run each seed twice and check that both runs are identical
    #[arg(long)]
    pub(super) twice: bool,
    /// Print the trace of a single seed: all events, or only those relevant to the first problem
    #[arg(
        long,
        value_name = "WHICH",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "all"
    )]
    pub(super) trace: Option<TraceFilter>,
    /// Do not shrink failing runs
    #[arg(long)]
    pub(super) no_shrink: bool,
    /// Time limit for shrinking each failing seed
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    pub(super) shrink_time: Duration,
    /// Number of seeds to run in parallel [default: the number of CPUs]
    #[arg(long, value_name = "N")]
    pub(super) jobs: Option<usize>,
    /// Enable a planted bug in the nodes
    #[arg(long, value_name = "NAME", hide = true, value_parser = plant)]
    plant: Option<String>,
}

/// Selects the lines of a trace to print.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TraceFilter {
    /// All recorded events.
    All,
    /// Only events relevant to the problem.
    Telling,
}

#[derive(Clone, Debug)]
struct Faults(Vec<FaultSelection>);

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| {
        let parsed: Result<u64, _> = text.parse();
        parsed.map_err(|_| format!("`{text}` is not a number; use for example 0..300 or 17"))
    };
    let range = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };
    if range.is_empty() {
        Err("the range is empty; use for example 0..300 or 17".to_owned())
    } else {
        Ok(range)
    }
}

fn nodes(text: &str) -> Result<usize, String> {
    let parsed = text.parse().ok().filter(|nodes| NODES.contains(nodes));
    parsed.ok_or_else(|| "expected a number from 3 to 7".to_owned())
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

fn faults(text: &str) -> Result<Faults, String> {
    if text == "none" {
        return Ok(Faults(Vec::new()));
    }
    let chosen: Result<_, _> = text.split(',').map(fault).collect();
    Ok(Faults(chosen?))
}

/// Parses a fault number with an optional `@START` and `+DURATION`.
fn fault(text: &str) -> Result<FaultSelection, String> {
    let (rest, duration_override) = match text.split_once('+') {
        Some((rest, duration_override)) => (rest, Some(duration(duration_override)?)),
        None => (text, None),
    };
    let (number, at) = match rest.split_once('@') {
        Some((number, at)) => (number, Some(duration(at)?)),
        None => (rest, None),
    };
    let number = number.parse().map_err(|_| {
        "expected comma-separated numbers such as 3,7 or 3@500ms+200ms, or none".to_owned()
    })?;
    Ok(FaultSelection { number, at, duration: duration_override })
}

/// Formats a fault for `--faults`, with its start and duration if they differ from the generated ones.
fn format_fault(fault: &ScheduledFault, generated: &[ScheduledFault]) -> String {
    let generated = generated.iter().find(|it| it.number == fault.number);
    let mut text = fault.number.to_string();
    if generated.is_none_or(|it| it.at != fault.at) {
        text += &format!("@{}ms", fault.at.as_millis());
    }
    if generated.is_none_or(|it| it.duration != fault.duration) {
        text += &format!("+{}ms", fault.duration.as_millis());
    }
    text
}

fn with_commas(words: impl Iterator<Item = String>) -> String {
    words.collect::<Vec<_>>().join(",")
}

fn plant(name: &str) -> Result<String, String> {
    Bug::named(name).map(|_| name.to_owned())
}

impl SimulateArgs {
    /// The seeds of `--seeds`, or the default ones.
    pub(super) fn seeds(&self) -> Range<u64> {
        self.seeds.clone().unwrap_or(SEEDS_DEFAULT)
    }

    /// The first of `--settings` that a scenario would ignore.
    fn ignored_in(&self, family: Family) -> Option<&'static str> {
        let ignored = self.settings.iter().find(|(it, value)| it.is_ignored(*value, family));
        ignored.map(|(setting, _)| setting.name)
    }

    /// The scenarios to run. A mix leaves out those that would ignore a flag, unless all would.
    fn families(&self) -> Vec<Family> {
        let needs_plan = !self.work.is_empty() || self.time.is_some() || self.faults.is_some();
        let is_mixed = self.scenario.is_none() && self.sweep_time.is_some();
        let mut mixed = Vec::from(Family::ALL);
        mixed.retain(|it| {
            is_mixed && self.ignored_in(*it).is_none() && !(needs_plan && it.is_scripted())
        });
        if mixed.is_empty() { vec![self.scenario.unwrap_or(Family::All)] } else { mixed }
    }

    /// Returns the names of a setting and of a selected scenario that would ignore it.
    pub(super) fn ignored_setting(&self) -> Option<(&'static str, &'static str)> {
        self.families().into_iter().find_map(|it| Some((self.ignored_in(it)?, it.name())))
    }

    pub(super) fn plan(&self, seed: u64) -> Plan {
        Plan::from_seed(seed, &self.options(seed))
    }

    fn options(&self, seed: u64) -> Options {
        let options = Options {
            family: Family::of_seed(seed, &self.families()),
            nodes: self.nodes,
            clients: self.clients,
            time: self.time,
            workloads: self.work.clone(),
            only: self.faults.clone().map(|faults| faults.0),
            execution_seed: self.course,
            settings: self.settings.clone(),
            thorough: self.thorough,
            accepts_known_failures: !self.no_known_failures,
            ..Options::default()
        };
        if let Some(name) = &self.plant {
            // A real process delays the write. The simulated equivalent is a disk that lies about syncs.
            let planted = Bug::named(name).ok().map(|bug| match bug {
                Bug::AcknowledgeBeforeWrite => Bug::LyingSyncs,
                bug => bug,
            });
            return Options {
                planted: planted.map_or_else(Default::default, Into::into),
                ..options
            };
        }
        options
    }

    /// Returns a requested fault number that none of the seeds has, with the first seed's fault count.
    pub(super) fn missing_fault(&self) -> Option<(usize, usize)> {
        let chosen = &self.faults.as_ref()?.0;
        let count = |seed| {
            let plan = Plan::from_seed(seed, &Options { only: None, ..self.options(seed) });
            plan.faults.iter().map(|it| it.number + 1).max().unwrap_or(0)
        };
        // A fault that starts after the end of the run can be selected with an earlier start.
        let chosen = chosen.iter().filter(|it| it.at.is_none() || self.time.is_none());
        let highest = chosen.map(|chosen| chosen.number).max()?;
        let has_fault = |seed| highest < count(seed);
        let is_missing = !self.seeds().any(has_fault);
        is_missing.then(|| (highest, count(self.seeds().start)))
    }

    /// Formats the command that replays a plan, with only the flags that differ from the seed's defaults.
    pub(super) fn command(&self, plan: &Plan) -> String {
        let family = self.options(plan.seed).family;
        let generated = |nodes| {
            let options = Options { family, nodes, ..Options::default() };
            Plan::from_seed(plan.seed, &options)
        };
        // A smaller replica count follows from the node count and needs no flag.
        let baseline = generated((plan.nodes != generated(None).nodes).then_some(plan.nodes));
        let mut words = vec![format!("quorate simulate --seeds {}", plan.seed)];
        let mut push_if = |differs: bool, word: &dyn Fn() -> String| {
            words.extend(differs.then(word));
        };
        push_if(plan.execution_seed != plan.seed, &|| format!("--course {}", plan.execution_seed));
        push_if(family != Family::All, &|| format!("--scenario {}", family.name()));
        push_if(plan.nodes != generated(None).nodes, &|| format!("--nodes {}", plan.nodes));
        push_if(plan.clients != baseline.clients, &|| format!("--clients {}", plan.clients));
        push_if(plan.time != baseline.time, &|| format!("--time {}ms", plan.time.as_millis()));
        push_if(plan.workloads != baseline.workloads, &|| {
            let names = plan.workloads.iter().map(|work| work.name().to_owned());
            format!("--work {}", with_commas(names))
        });
        // The faults that the other flags yield.
        let options = Options {
            family,
            nodes: Some(plan.nodes),
            time: Some(plan.time),
            workloads: plan.workloads.clone(),
            settings: plan.settings.diff(&baseline.settings).collect(),
            ..Options::default()
        };
        let faults = Plan::from_seed(plan.seed, &options).faults;
        push_if(plan.faults != faults, &|| {
            let selected = with_commas(plan.faults.iter().map(|it| format_fault(it, &faults)));
            format!("--faults {}", if selected.is_empty() { "none" } else { &selected })
        });
        push_if(plan.settings != baseline.settings, &|| {
            let settings = plan.settings.diff(&baseline.settings);
            let settings = settings.map(|(setting, value)| format!("{}={value}", setting.name));
            format!("--settings {}", with_commas(settings))
        });
        push_if(self.thorough, &|| "--thorough".to_owned());
        push_if(self.no_known_failures, &|| "--no-known-failures".to_owned());
        words.extend(self.plant.iter().map(|name| format!("--plant {name}")));
        words.join(" ")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    #[test]
    fn seeds_are_one_or_a_range() {
        assert_eq!(seeds("3..5"), Ok(3..5));
        assert_eq!(seeds("17"), Ok(17..18));
        assert!(seeds("5..5").is_err());
        assert!(seeds("x..5").unwrap_err().contains("0..300"));
    }

    #[test]
    fn faults_are_numbers_or_none() {
        let numbers = |text| faults(text).map(|faults| faults.0);
        let plain = numbers("3,7").unwrap();
        assert_eq!((plain[0].number, plain[1].number), (3, 7));
        let moved = numbers("3@1500ms+200ms").unwrap();
        assert_eq!(moved[0].at, Some(Duration::from_millis(1_500)));
        assert_eq!(moved[0].duration, Some(Duration::from_millis(200)));
        assert!(numbers("none").unwrap().is_empty());
        assert!(numbers("3,x").is_err());
        assert!(numbers("3@x").is_err());
    }

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        arguments: SimulateArgs,
    }

    pub(in crate::cli::verify::simulate) fn parse_command(command: &str) -> SimulateArgs {
        let words = command.split(' ').skip(1);
        <TestCli as clap::Parser>::parse_from(words).arguments
    }

    #[test]
    fn a_fault_that_no_seed_has_is_missing() {
        let missing = |command| parse_command(command).missing_fault();
        let (number, count) = missing("quorate simulate --seeds 7 --faults 0,900").unwrap();
        assert_eq!(number, 900);
        let last = format!("quorate simulate --seeds 7 --faults {}", count - 1);
        assert_eq!(missing(&last), None);
        assert_eq!(missing("quorate simulate --seeds 7 --faults none"), None);
        assert_eq!(missing("quorate simulate --seeds 7"), None);
        let calm = missing("quorate simulate --seeds 0..9 --scenario calm --faults 0");
        assert_eq!(calm, Some((0, 0)));
    }

    #[test]
    fn a_scenario_refuses_the_settings_that_it_ignores() {
        let ignored = |flags| parse_command(&format!("quorate simulate {flags}")).ignored_setting();
        let refused = ignored("--scenario accidents --settings flapping=1");
        assert_eq!(refused, Some(("flapping", "accidents")));
        let refused = ignored("--scenario accidents --settings late-attempts=1");
        assert_eq!(refused, Some(("late-attempts", "accidents")));
        assert_eq!(ignored("--scenario accidents --settings late-attempts=0,regions=1"), None);
        assert_eq!(ignored("--scenario levels --settings late-attempts=1"), None);
        assert_eq!(ignored("--for 1m --settings late-attempts=1"), None);
    }

    #[test]
    fn a_timed_sweep_mixes_the_scenarios_that_use_its_flags() {
        let count = |flags| parse_command(&format!("quorate simulate {flags}")).families().len();
        assert_eq!((count("--for 1m"), count("--for 1m --time 1s")), (10, 8));
        assert_eq!((count("--seeds 0..9"), count("--for 1m --scenario all")), (1, 1));
    }

    #[test]
    fn the_command_of_a_plan_plays_that_plan() {
        let first = parse_command("quorate simulate --for 1m --thorough");
        for seed in first.seeds() {
            let mut plan = first.plan(seed);
            for step in 0..8 {
                let command = first.command(&plan);
                let again = parse_command(&command);
                assert_eq!(again.seeds(), seed..seed + 1, "{command}");
                assert_eq!(again.plan(seed), plan, "{command}");
                assert_eq!((again.missing_fault(), again.ignored_setting()), (None, None));
                smaller(&mut plan, step);
                plan.normalize();
            }
        }
    }

    /// Applies one shrinking step to a plan.
    fn smaller(plan: &mut Plan, step: u64) {
        let setting = &quorate_simulate::SETTINGS[(plan.seed + step) as usize % 10];
        plan.settings = plan.settings.with_simplest(setting);
        match step {
            0 => plan.nodes = 3,
            1 => plan.settings.replication = 3,
            2 => plan.clients = 1,
            3 => plan.workloads.truncate(1),
            4 => plan.time = Duration::from_millis(1_500),
            5 => plan.faults.retain(|fault| fault.number % 2 == 1),
            6 => {
                for (at, fault) in plan.faults.iter_mut().enumerate() {
                    fault.at = Duration::from_millis(100 + at as u64);
                    fault.duration = Duration::from_millis(70);
                }
            }
            _ => plan.execution_seed = step,
        }
    }

    #[test]
    fn a_plain_seed_needs_no_more_than_its_number() {
        let arguments = parse_command("quorate simulate --seeds 17");
        assert_eq!(arguments.command(&arguments.plan(17)), "quorate simulate --seeds 17");
    }
}
