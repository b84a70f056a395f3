//! The PROXY protocol, versions 1 and 2, by which a TCP load balancer states the address of its client.

use std::io;

use proxy_header::{Error, ParseConfig, ProxyHeader};
use restante_runtime::Connection;
use tokio::io::AsyncReadExt as _;

/// How a header starts in each version.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// Size limit of a header. Version 2 allows extensions, which are skipped.
const HEADER_BYTES_MAX: usize = 4096;

/// Whether a connection that starts with `bytes` has a header.
pub(crate) fn is_header(bytes: &[u8]) -> bool {
    SIGNATURES.iter().any(|signature| bytes.starts_with(signature))
}

/// Consumes the header, if the connection has one, and makes the client in it the connection's peer.
///
/// # Errors
/// If the connection fails or ends, or the header is invalid.
pub(crate) async fn accept(mut connection: Connection) -> io::Result<Connection> {
    let mut read = Vec::with_capacity(256);
    loop {
        if is_header(&read) {
            match ProxyHeader::parse(&read, ParseConfig { include_tlvs: false, ..ParseConfig::default() }) {
                Ok((header, length)) => {
                    // A health check has no client.
                    if let Some(client) = header.proxied_address() {
                        connection.peer = client.source.to_string();
                    }
                    read = read[length..].to_vec();
                    break;
                }
                Err(Error::BufferTooShort) if read.len() < HEADER_BYTES_MAX => {}
                Err(_) => return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid PROXY protocol header")),
            }
        } else if !SIGNATURES.iter().any(|signature| signature.starts_with(&read)) {
            break;
        }
        if connection.reader.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Connection { reader: Box::new(io::Cursor::new(read).chain(connection.reader)), ..connection })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the peer and the remaining input. The input arrives in two parts, which are split at `split`.
    async fn accepted(input: &[u8], split: usize) -> io::Result<(String, Vec<u8>)> {
        let [first, second] = [&input[..split], &input[split..]].map(|part| io::Cursor::new(part.to_vec()));
        let reader = Box::new(first.chain(second));
        let writer = Box::new(tokio::io::sink());
        let mut connection = accept(Connection { reader, writer, peer: "10.0.0.1:1".to_owned(), tls: None }).await?;
        let mut rest = Vec::new();
        connection.reader.read_to_end(&mut rest).await?;
        Ok((connection.peer, rest))
    }

    #[tokio::test]
    async fn header_is_optional_and_may_arrive_in_parts() {
        let version_2 = [SIGNATURES[1], &[0x21, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 2, 0, 7, 0, 80]].concat();
        let cases: [(&[u8], &str); 4] = [
            (b"PROXY TCP4 192.0.2.1 10.0.0.2 7 80\r\n", "192.0.2.1:7"),
            (&version_2, "192.0.2.1:7"),
            (b"PROXY UNKNOWN\r\n", "10.0.0.1:1"),
            (b"", "10.0.0.1:1"),
        ];
        for (header, peer) in cases {
            let input = [header, b"POST /"].concat();
            for split in 0..input.len() {
                assert_eq!(accepted(&input, split).await.unwrap(), (peer.to_owned(), b"POST /".to_vec()));
            }
        }
    }

    #[tokio::test]
    async fn invalid_or_truncated_header_is_an_error() {
        assert_eq!(accepted(b"PROXY TCP9 a b c d\r\n", 0).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(accepted(b"PROXY TCP4 192", 0).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
