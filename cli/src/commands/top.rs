//! `helixflow top`: shows the cluster live on a terminal, as one coordinator reports it.
//!
//! [`view`] turns a status into rows, [`columns`] and [`document`] lay them out as text, and [`app`] holds the last
//! status, the scroll position and the sort order. None of them reads a clock, a key or a socket; [`keys`] and
//! [`watch`] do. No key changes the cluster.

mod app;
mod columns;
mod document;
mod draw;
mod history;
mod keys;
mod palette;
mod sections;
mod view;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use helixflow_client::Client;
use helixflow_proto::v1::StatusResponse;
use ratatui::DefaultTerminal;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use self::app::App;
use self::keys::Keys;
use crate::context::endpoint::Target;
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;

/// Nodes report at most four times a second, so polling faster than this shows nothing new.
const SHORTEST_INTERVAL: f64 = 0.1;
/// For longer intervals use `watch helixflow status`.
const LONGEST_INTERVAL: f64 = 60.0;
/// Timeout of a request unless `--timeout` is given. A coordinator normally answers within a second.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// Redraw interval; ages are shown in seconds.
const REDRAW_EVERY: Duration = Duration::from_secs(1);

/// Options of `top`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Keys: q, Esc or Ctrl-C quit; arrows, PageUp, PageDown, Home and End scroll; h, l and n sort by heat,\n\
                        load and name; g shows the details of all GPUs. NO_COLOR turns colours off.\n\n\
                        Nodes: a temperature for each GPU (* has a replica, ! needs attention).\n\
                        Columns: °C/MEM temperature of GPU and memory (? sensor missing, ! value frozen); HDRM headroom, the\n\
                        degrees from the forecast to the thermal limit; MHZ/LIM clock and clock limit; CONTROL who sets the\n\
                        limit (monitor: only the firmware); REQS active+queued requests; AGE age of the reading."
)]
pub(crate) struct Args {
    /// Seconds between updates, from 0.1 to 60
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    interval: Duration,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    require_terminal()?;
    let connection = args.target.open()?;
    connection.wait(async {
        // A cluster that does not answer at the start is an error; one that stops answering later is shown as such.
        let limit = args.target.timeout().unwrap_or(ANSWER_LIMIT);
        let first = fetch_status(connection.client.clone(), limit).await?;
        let mut app = App::new(first.into(), Instant::now());

        // A panic restores the terminal, too, before its message is printed.
        let outcome = match ratatui::try_init().context("switching the terminal to full-screen mode") {
            Ok(terminal) => watch(&connection.client, &mut app, terminal, args.interval, limit).await,
            Err(error) => Err(error),
        };

        // This fails only if the terminal is gone.
        let _ = ratatui::try_restore();
        outcome
    })
}

/// Checks that standard input and output are a terminal.
fn require_terminal() -> anyhow::Result<()> {
    for (name, is_terminal) in [("output", io::stdout().is_terminal()), ("input", io::stdin().is_terminal())]
    {
        if !is_terminal {
            bail!(
                "standard {name} is not a terminal, which top needs: use `helixflow status` to print the same once, \
                 `helixflow status --json` for scripts"
            );
        }
    }

    Ok(())
}

/// Polls, draws and handles keys until the user quits.
async fn watch(
    client: &Client,
    app: &mut App,
    mut terminal: DefaultTerminal,
    every: Duration,
    limit: Duration,
) -> anyhow::Result<ExitCode> {
    let mut keys = Keys::listen()?;
    let mut interrupt = Interrupt::listen()?;
    let mut due = interval(every);
    let mut redraw = interval(REDRAW_EVERY);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    redraw.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // At most one request is in flight.
    let mut request = JoinSet::new();
    let is_coloured = palette::is_coloured();
    loop {
        let draw = |frame: &mut ratatui::Frame<'_>| draw::draw(frame, app, is_coloured, Instant::now());
        terminal.draw(draw).context("drawing on the terminal")?;
        tokio::select! {
            action = keys.next_action() => if app.apply(action?).is_break() {
                return Ok(ExitCode::SUCCESS);
            },
            () = interrupt.requested() => return Ok(ExitCode::from(INTERRUPTED)),
            _ = redraw.tick() => {}
            _ = due.tick(), if request.is_empty() => { request.spawn(fetch_status(client.clone(), limit)); }
            Some(answer) = request.join_next() => match answer.context("the request task failed").flatten() {
                Ok(status) => app.update_status(status.into(), Instant::now()),
                Err(error) => app.update_failed(format!("{error:#}"), Instant::now()),
            },
        }
    }
}

/// Fetches the status, within a time limit.
async fn fetch_status(client: Client, limit: Duration) -> anyhow::Result<StatusResponse> {
    match timeout(limit, client.status()).await {
        Ok(answer) => Ok(answer?),
        // The client has the same timeout, and either may expire first.
        Err(_) => Err(anyhow!("the cluster did not answer in time: check that it is up, or raise --timeout")),
    }
}

/// Reads an interval.
fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    let bounds = SHORTEST_INTERVAL..=LONGEST_INTERVAL;
    let seconds = text.parse::<f64>().ok().filter(|seconds| bounds.contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or_else(|| {
        anyhow!("give seconds from {SHORTEST_INTERVAL} to {LONGEST_INTERVAL}, for instance 0.5")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_must_lie_within_its_bounds() {
        assert_eq!(parse_seconds("0.5").expect("within"), Duration::from_millis(500));
        assert_eq!(parse_seconds("60").expect("within"), Duration::from_secs(60));
        for bad in ["0", "0.09", "61", "-1", "NaN", "inf", "often"] {
            assert!(parse_seconds(bad).is_err(), "{bad}");
        }
    }
}
