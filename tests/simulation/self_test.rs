//! Tests that the runner never reports success for something that it has not run or reached.

use std::fs;
use std::num::NonZeroU64;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;

use crate::stored;

/// A stored plan that takes little time.
const PLAN: &str = "slow-clock-raises-a-period";

pub(crate) fn run() -> anyhow::Result<()> {
    arguments_select_tests()?;
    a_plan_must_reach_a_case()
}

fn arguments_select_tests() -> anyhow::Result<()> {
    // There are also two seeds, and this test.
    let all = stored::regressions()?.len() + 3;
    let summary = |passed| {
        let rest = all - passed;
        format!("ok. {passed} passed; 0 failed; 0 ignored; 0 measured; {rest} filtered out")
    };
    expect(&["--nocapture", "--test-threads=1", PLAN], 0, &summary(1))?;
    expect(&["--stored", "--skip", "simulation"], 0, &summary(0))?;
    // By default, there are the sample, one seed and this test.
    let default = format!("0 measured; {} filtered out", stored::sample().len() + 2);
    expect(&["--skip", "simulation"], 0, &default)?;
    expect(&["--exact", PLAN], 0, &summary(0))?;
    expect(&["--stored", "--ignored"], 0, &summary(0))?;
    expect(
        &["--list", "--exact", "simulation::seed-2"],
        0,
        "simulation::seed-2: test",
    )?;
    expect(&["--sedes", "1"], 2, "--sedes")
}

fn a_plan_must_reach_a_case() -> anyhow::Result<()> {
    let home = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut plan = stored::read(&home.join(format!("regressions/{PLAN}.json")))?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("self-test.json");
    plan.steps.clear();
    plan.reaches.clear();
    fs::write(&file, serde_json::to_vec(&plan)?)?;
    ensure!(
        stored::read_regression(&file).is_err(),
        "a plan without a case is accepted"
    );

    plan.reaches.insert("fault: Kill".into(), NonZeroU64::MIN);
    fs::write(&file, serde_json::to_vec(&plan)?)?;
    let args = ["--plan", &file.to_string_lossy(), "--attempts=2"];
    expect(&args, 1, "no seed reaches its cases (2 tried)")
}

fn expect(args: &[&str], code: i32, text: &str) -> anyhow::Result<()> {
    let output = Command::new("/proc/self/exe").args(args).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(
        output.status.code() == Some(code) && printed.contains(text),
        "{args:?} must exit with {code} and print {text:?}; got {} and {printed:?}",
        output.status
    );
    Ok(())
}
