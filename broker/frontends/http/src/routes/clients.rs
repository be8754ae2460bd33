//! The connections of clients, with their channels, sessions and consumers.

use std::rc::Rc;

use warren_api::Listing;
use warren_operations::clients::channels::{DescribeChannel, DescribeChannels};
use warren_operations::clients::closing::{CloseConnection, CloseUserConnections};
use warren_operations::clients::connections::{DescribeConnection, DescribeConnections};
use warren_operations::clients::consumers::DescribeConsumers;
use warren_operations::clients::sessions::DescribeSessions;
use warren_operations::statistics::SampleParameters;

use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::{PathCheck, Routes};
use crate::{Api, list};

const SAMPLES: &[&str] = SampleParameters::NAMES;

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DescribeConnections>("/connections").heavy().query(SAMPLES);
    routes.get::<DescribeConnections>("/vhosts/{vhost}/connections").heavy().query(SAMPLES);
    routes.get::<DescribeConnection>("/connections/{connection}").heavy().query(SAMPLES).with_columns();
    routes.delete::<CloseConnection>("/connections/{connection}").heavy().handler(close_connection);
    routes.get::<DescribeSessions>("/connections/{connection}/sessions").heavy();

    // A user of another login backend is not in the metadata.
    routes.get::<DescribeConnections>("/connections/username/{user}").heavy().query(SAMPLES).path_check(PathCheck::Skipped);
    routes.delete::<CloseUserConnections>("/connections/username/{user}").path_check(PathCheck::Skipped).handler(close_user_connections);

    routes.get::<DescribeChannels>("/channels").heavy().query(SAMPLES);
    routes.get::<DescribeChannels>("/vhosts/{vhost}/channels").heavy().query(SAMPLES);
    routes.get::<DescribeChannels>("/connections/{connection}/channels").heavy().query(SAMPLES);
    routes.get::<DescribeChannel>("/channels/{channel}").heavy().query(SAMPLES).with_columns().handler(describe_channel);

    routes.get::<DescribeConsumers>("/consumers").heavy().query(SAMPLES);
    routes.get::<DescribeConsumers>("/consumers/{vhost}").heavy().query(SAMPLES);
}

/// What a client is told when this request closes its connection.
pub(super) fn close_reason(call: &Call) -> String {
    let reason = call.header("x-reason");
    reason.unwrap_or("Closed via management plugin").to_owned()
}

async fn close_connection(api: Rc<Api>, call: Call, mut close: CloseConnection) -> Handled {
    close.reason = close_reason(&call);
    api.perform(&call, close).await?;
    Ok(Response::done())
}

async fn close_user_connections(
    api: Rc<Api>,
    call: Call,
    mut close: CloseUserConnections,
) -> Handled {
    close.reason = close_reason(&call);
    api.perform(&call, close).await?;
    Ok(Response::done())
}

/// Streams the channel's consumers, because they may be many.
async fn describe_channel(api: Rc<Api>, call: Call, describe: DescribeChannel) -> Handled {
    let mut channel = api.perform(&call, describe).await?;
    let consumers = Listing::new(std::mem::take(&mut channel.consumer_details)).into_rows();
    Ok(list::document_with_rows(&call, &channel, "consumer_details", &consumers).await)
}
