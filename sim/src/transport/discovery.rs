//! Finds a running server for a client whose protocol has no heartbeats.

use std::io;

use futures::future::select_ok;
use restante_runtime as runtime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenario::ClientContext;

/// Returns the position of the first of `addresses` to answer a liveness probe. Without this, a client that has timed
/// out would spend its whole request timeout on every further server that is silent. Whether the server is fit to serve
/// is not asked, so it must still turn the client away by itself.
pub(super) async fn first_alive(ctx: &ClientContext, addresses: &[String]) -> Option<usize> {
    let probe = |index: usize| {
        Box::pin(async move {
            let mut connection = ctx.host.network.connect(&addresses[index]).await?;
            let request =
                format!("GET /health/live HTTP/1.1\r\nhost: {}\r\nconnection: close\r\n\r\n", addresses[index]);
            connection.writer.write_all(request.as_bytes()).await?;
            connection.writer.flush().await?;
            connection.reader.read_u8().await?;
            io::Result::Ok(index)
        })
    };
    let probes = select_ok((0..addresses.len()).map(probe));
    Some(runtime::timeout(ctx.plan.connect_time(), probes).await.ok()?.ok()?.0)
}
