//! The file that `ctl erasure export` prints and `restore --erasures` reads: the whole record of erasures as one JSON object.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use anyhow::{Context as _, anyhow};
use magpie_admin::api::erasure_record::{ErasureEntry, ErasureRecord, Params};
use magpie_admin_client::NodeHttp;
use magpie_restore::ErasureList;
use magpie_state::{ClusterId, PartitionId};

/// Several times the export of a full record of the default size.
const FILE_BYTES_MAX: usize = 2 << 30;

/// Prints the record, one erasure on each line. If it fails, the output is not valid JSON.
pub(super) fn print(node: &NodeHttp) -> anyhow::Result<()> {
    let mut page = node.erasure_record(&Params { after: None }).read()?;
    let mut out = BufWriter::new(io::stdout().lock());
    write!(
        out,
        r#"{{"cluster_id":{:?},"partitions":{},"erasures":["#,
        page.cluster_id, page.partitions
    )?;
    let mut separator = "";
    loop {
        for erasure in &page.erasures {
            write!(out, "{separator}\n{}", serde_json::to_string(erasure)?)?;
            separator = ",";
        }
        if page.next.is_none() {
            break;
        }
        page = node.erasure_record(&Params { after: page.next }).read()?;
    }
    writeln!(out, "\n]}}")?;
    Ok(out.flush()?)
}

/// Reads an export.
pub(crate) fn read(path: &Path) -> anyhow::Result<ErasureList> {
    parse(path).with_context(|| format!("--erasures {} cannot be used", path.display()))
}

fn parse(path: &Path) -> anyhow::Result<ErasureList> {
    let bytes = magpie_config::read_bounded(File::open(path)?, FILE_BYTES_MAX)?;
    let text = magpie_config::text(bytes).map_err(|why| anyhow!(why))?;
    let record: ErasureRecord = serde_json::from_str(&text)
        .context("it is not the complete output of `magpie ctl erasure export`")?;
    anyhow::ensure!(
        record.next.is_none(),
        "it is only the first page of the record; use `magpie ctl erasure export`"
    );
    let convert = |(number, entry): (usize, &ErasureEntry)| {
        let recorded = entry.recorded().and_then(|it| {
            (entry.partition < record.partitions)
                .then_some(it)
                .ok_or("partition")
        });
        let recorded =
            recorded.map_err(|field| anyhow!("erasure number {number} has no valid {field}"))?;
        Ok((PartitionId(entry.partition), recorded))
    };
    Ok(ErasureList {
        source: path.to_owned(),
        cluster: ClusterId::parse(&record.cluster_id).context("it has no valid cluster_id")?,
        partitions: record.partitions,
        unrecorded: Vec::new(),
        indexes: Vec::new(),
        erasures: (1..)
            .zip(&record.erasures)
            .map(convert)
            .collect::<anyhow::Result<_>>()?,
    })
}
