//! Compares the CPU time that Skiff's gateway and nginx need to forward large request and response
//! bodies. The client is curl.

use std::fs::File;
use std::path::Path;

use anyhow::ensure;
use tokio::process::Command;

use crate::backend::{LARGE_BYTES, LARGE_PATH};
use crate::compare::median;
use crate::load::Protocol;
use crate::{ADDRESS, Proxy};

/// Measures downloads and uploads through both proxies, and prints a table row for each protocol
/// and direction. `proxies` contains Skiff's gateway and then nginx.
pub(crate) async fn compare_large_transfers(
    dir: &Path,
    rounds: usize,
    proxies: [&Proxy<'_>; 2],
) -> anyhow::Result<()> {
    let file = dir.join("upload");
    File::create(&file)?.set_len(LARGE_BYTES as u64)?;
    println!("\n| CPU time for 1 GB | Skiff | nginx | Skiff ÷ nginx |\n|---|---|---|---|");
    for (protocol_name, protocol) in Protocol::ALL {
        for (direction, upload) in [("down", None), ("up", Some(&*file))] {
            let mut seconds = [Vec::new(), Vec::new()];
            for round in 0..rounds {
                // The proxy that is measured first changes in each round.
                for index in [round % 2, 1 - round % 2] {
                    seconds[index]
                        .push(cpu_seconds_for_transfer(proxies[index], protocol, upload).await?);
                }
            }
            let [skiff, nginx] = seconds.map(|samples| median(&samples));
            let ratio = skiff / nginx;
            println!("| {protocol_name}, {direction} | {skiff:.2} s | {nginx:.2} s | {ratio:.2} |");
        }
    }
    Ok(())
}

/// Uploads the file `upload` through the proxy, or downloads a large body if `upload` is `None`.
/// Returns the CPU time that the proxy used, in seconds.
async fn cpu_seconds_for_transfer(
    proxy: &Proxy<'_>,
    protocol: Protocol,
    upload: Option<&Path>,
) -> anyhow::Result<f64> {
    let (scheme, flag, version) = match protocol {
        Protocol::Plain => ("http", "--http1.1", "1.1"),
        Protocol::Tls => ("https", "--http1.1", "1.1"),
        Protocol::Http2 => ("https", "--http2", "2"),
    };
    let mut curl = Command::new("curl");
    curl.args(["-sSk", flag, "--noproxy", "*", "-o", "/dev/null", "--connect-to"])
        .arg(format!("::{ADDRESS}:{}", proxy.target.port(protocol)))
        .arg(format!("{scheme}://r0.bench.test{LARGE_PATH}"));
    match upload {
        Some(file) => {
            curl.args(["-w", "%{http_code} %{http_version} %{size_upload}", "-T"]).arg(file)
        }
        None => curl.args(["-w", "%{http_code} %{http_version} %{size_download}"]),
    };
    let before = proxy.process.cpu_micros()?;
    let output = curl.output().await?;
    let expected = format!("200 {version} {LARGE_BYTES}");
    ensure!(
        output.stdout == expected.as_bytes(),
        "the transfer through {} did not have the expected result; curl returned {output:?}",
        proxy.name
    );
    Ok((proxy.process.cpu_micros()? - before) / 1e6)
}
