//! One question to one DNS server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

const ATTEMPTS: usize = 2;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const PAYLOAD_BYTES: u16 = 1232;

/// Whom a question goes to.
#[derive(Clone, Copy, Debug)]
pub enum Server {
    /// It is to answer from its own zones only.
    Authority(SocketAddr),
    Resolver(SocketAddr),
}

impl Server {
    /// The response, unless there is none or it reports a failure. That a name does not exist is no failure.
    pub async fn ask(self, name: &Name, kind: RecordType) -> Option<Message> {
        let (Server::Authority(address) | Server::Resolver(address)) = self;
        let mut question = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        question.metadata.recursion_desired = matches!(self, Server::Resolver(_));
        question.add_query(Query::query(name.clone(), kind));
        let mut extensions = Edns::new();
        extensions.set_max_payload(PAYLOAD_BYTES);
        question.set_edns(extensions);

        for _ in 0..ATTEMPTS {
            match tokio::time::timeout(ATTEMPT_TIMEOUT, exchange(address, &question)).await {
                Ok(Ok(response)) if response.metadata.response_code == ResponseCode::ServFail => {
                    tracing::debug!(%address, %name, %kind, "a DNS server reported a failure");
                }
                Ok(Ok(response)) => {
                    let code = response.metadata.response_code;
                    return matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
                        .then_some(response);
                }
                Ok(Err(error)) => tracing::debug!(%address, %name, %kind, %error, "a DNS query failed"),
                Err(_) => tracing::debug!(%address, %name, %kind, "a DNS query got no answer"),
            }
        }
        None
    }
}

async fn exchange(server: SocketAddr, question: &Message) -> io::Result<Message> {
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;

    let mut buffer = vec![0; PAYLOAD_BYTES.into()];
    let length = socket.recv(&mut buffer).await?;
    let mut response = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
    if response.metadata.truncation {
        response = exchange_over_tcp(server, &bytes).await?;
    }

    if response.metadata.id != question.metadata.id {
        return Err(io::Error::other("the response is for another query"));
    }
    Ok(response)
}

async fn exchange_over_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Message> {
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[length.to_be_bytes().as_slice(), question].concat()).await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Message::from_vec(&response).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_that_reports_a_failure_is_asked_again() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = Server::Authority(socket.local_addr().unwrap());
        tokio::spawn(async move {
            for code in [ResponseCode::ServFail, ResponseCode::NoError] {
                let mut buffer = [0; 1500];
                let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
                let id = Message::from_vec(&buffer[..length]).unwrap().metadata.id;
                let mut response = Message::new(id, MessageType::Response, OpCode::Query);
                response.metadata.response_code = code;
                socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
            }
        });

        assert!(server.ask(&Name::root(), RecordType::SOA).await.is_some());
    }
}
