//! Measures how a cluster scales with the number of keys, and draws charts of the results.
//!
//!     scripts/bench scale [--keys 100000,1000000,10000000] [--nodes 3,5] [--seconds 10] [--chart FILE.svg]
//!
//! Keys have 16 bytes and values 100. The cluster is filled to each size in turn. Then 256 clients overwrite random
//! keys, first alone, and then while 10,000 watchers each watch one key. Memory, snapshot time and start time are
//! those of a follower.

#[allow(dead_code, reason = "shared with other benchmarks")]
mod support;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use lograft::bench::{Load, PREFIX, Plan, Target};
use lograft::client::{Client, Options, RawClient};
use plotters::prelude::*;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use support::{Cluster, Node, PROGRAM, leader, per_second, ready, rss_anon_mib};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser, Debug)]
struct Arguments {
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    this: PathBuf,
    /// Numbers of keys, in ascending order.
    #[arg(long, value_delimiter = ',', default_values_t = [100_000, 1_000_000, 10_000_000])]
    keys: Vec<u64>,
    /// Cluster sizes, each at least 2.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 5])]
    nodes: Vec<u16>,
    /// The duration of each load.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Draw the results into this SVG file.
    #[arg(long)]
    chart: Option<PathBuf>,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

const CLIENTS: usize = 256;
const WATCHERS: u64 = 10_000;
/// The watchers that share a connection.
const WATCHERS_PER_CONNECTION: usize = 100;
/// The longest wait for a snapshot or a start.
const TIMEOUT: Duration = Duration::from_secs(600);

const COLUMNS: [&str; 7] = [
    "Sets/s",
    "p99, ms",
    "Sets/s with watchers",
    "p99 with watchers, ms",
    "Memory, MiB",
    "Snapshot, s",
    "Start, s",
];

struct Row {
    nodes: u16,
    keys: u64,
    /// In the order of [`COLUMNS`].
    figures: [f64; COLUMNS.len()],
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Arguments::parse();
    println!("| Nodes | Keys | {} |", COLUMNS.join(" | "));
    println!("|{}", "--:|".repeat(2 + COLUMNS.len()));
    let mut rows = Vec::new();
    for &nodes in &arguments.nodes {
        let mut cluster = Cluster::start(nodes.into(), &arguments.this, &[]);
        ready::<RawClient>(&cluster.endpoints).await;
        for &keys in &arguments.keys {
            let figures = measure(&mut cluster, keys, Duration::from_secs(arguments.seconds)).await?;
            let cells = figures.map(|figure| format!("{figure:.*}", usize::from(figure < 100.0)));
            println!("| {nodes} | {keys} | {} |", cells.join(" | "));
            rows.push(Row { nodes, keys, figures });
        }
    }
    arguments.chart.as_deref().map_or(Ok(()), |path| draw(path, &arguments.nodes, &rows))
}

async fn measure(
    cluster: &mut Cluster,
    keys: u64,
    duration: Duration,
) -> Result<[f64; COLUMNS.len()], Box<dyn Error>> {
    let leader = leader::<RawClient>(&cluster.endpoints).await;
    let follower = cluster.endpoints.iter().position(|endpoint| *endpoint != leader).expect("a follower");
    let plan = Plan { clients: CLIENTS, fill: keys, keys, value_bytes: 100, duration, ..Plan::default() };
    let load = Load::new(plan, vec![RawClient::dial(&leader).await?]);
    assert_eq!(load.fill().await.writes.failed(), 0, "every key is written");
    let [sets, p99_ms] = run(&load).await;
    let watchers = watch(&leader, keys).await?;
    let [watched_sets, watched_p99_ms] = run(&load).await;
    drop(watchers);

    let endpoints = vec![cluster.endpoints[follower].clone()];
    let client = RawClient::new(&Options { endpoints, command_timeout: TIMEOUT, ..Options::default() })?;
    // The first request may have to wait for a snapshot that is in progress.
    client.snapshot().await?;
    Target::set(&client, "changed".to_owned(), String::new()).await?;
    let started = Instant::now();
    client.snapshot().await?;
    let snapshot_s = started.elapsed().as_secs_f64();
    let memory_mib = rss_anon_mib(&cluster.processes.nodes[follower]);

    let started = cluster.restart(follower);
    while Target::get(&client, "changed".to_owned(), false).await.is_err() {
        assert!(started.elapsed() < TIMEOUT, "the restarted node serves no reads");
        sleep(Duration::from_millis(10)).await;
    }
    let start_s = started.elapsed().as_secs_f64();
    Ok([sets, p99_ms, watched_sets, watched_p99_ms, memory_mib, snapshot_s, start_s])
}

/// Returns the rate and the p99 in milliseconds.
async fn run(load: &Arc<Load<RawClient>>) -> [f64; 2] {
    let part = load.run().await;
    assert_eq!(part.writes.failed(), 0, "{:?}", part.writes.first_error);
    [per_second(&part), part.writes.latencies().expect("some writes").p99 as f64 / 1000.0]
}

/// Starts the watchers, spread evenly over the keys. They run until the result is dropped.
async fn watch(endpoint: &str, keys: u64) -> Result<JoinSet<()>, Box<dyn Error>> {
    let numbers: Vec<_> = (0..WATCHERS).map(|watcher| watcher * keys / WATCHERS).collect();
    let mut watchers = JoinSet::new();
    for numbers in numbers.chunks(WATCHERS_PER_CONNECTION) {
        let client = Client::connect(endpoint)?;
        for number in numbers {
            let mut watch = client.watch(format!("{PREFIX}{number:010}")).start().await?;
            watchers.spawn(async move {
                while let Some(change) = watch.next().await {
                    change.expect("a change");
                }
            });
        }
    }
    Ok(watchers)
}

/// Draws one chart for each column, with a line for each cluster size. Both axes are logarithmic, so a figure that
/// grows as the data does is a straight line.
fn draw(path: &Path, cluster_sizes: &[u16], rows: &[Row]) -> Result<(), Box<dyn Error>> {
    const CHARTED: [usize; 6] = [0, 1, 2, 4, 5, 6];
    let page = SVGBackend::new(path, (900, 480)).into_drawing_area();
    page.fill(&WHITE)?;
    let bounds = |value: &dyn Fn(&Row) -> f64, margin: f64| {
        let values = || rows.iter().map(value);
        let range = values().fold(f64::MAX, f64::min) / margin..values().fold(0.0, f64::max) * margin;
        // The default ticks are powers of ten, which leaves a narrow range with a single label.
        let ticks = (-3..9).flat_map(|power| [1.0, 3.0].map(|digit| digit * 10_f64.powi(power)));
        let ticks = ticks.filter(|tick| range.contains(tick)).collect();
        range.log_scale().with_key_points(ticks)
    };
    for (area, column) in page.split_evenly((2, 3)).iter().zip(CHARTED) {
        let mut chart = ChartBuilder::on(area)
            .caption(COLUMNS[column], ("sans-serif", 18))
            .margin(12)
            .x_label_area_size(36)
            .y_label_area_size(48)
            .build_cartesian_2d(
                bounds(&|row| row.keys as f64 / 1e6, 1.3),
                bounds(&|row| row.figures[column], 3.0),
            )?;
        let label = |value: &f64| format!("{}", *value as f32);
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).x_desc("million keys");
        mesh.x_label_formatter(&label).y_label_formatter(&label).draw()?;
        for (&nodes, color) in
            cluster_sizes.iter().zip([RGBColor(0, 114, 178), RGBColor(213, 94, 0)].into_iter().cycle())
        {
            let own = rows.iter().filter(|row| row.nodes == nodes);
            let points = own.map(|row| (row.keys as f64 / 1e6, row.figures[column]));
            chart
                .draw_series(LineSeries::new(points, color.filled().stroke_width(2)).point_size(3))?
                .label(format!("{nodes} nodes"))
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], color.stroke_width(2)));
        }
        if column == 0 {
            chart.configure_series_labels().position(SeriesLabelPosition::LowerLeft).draw()?;
        }
    }
    Ok(page.present()?)
}
