//! The routes of RabbitMQ's plugin `rabbitmq_stream_management`.

use std::rc::Rc;

use warren_operations::protocols::stream::connections::{
    CloseStreamConnection, DescribeStreamConnections,
};
use warren_operations::protocols::stream::consumers::DescribeStreamConsumers;
use warren_operations::protocols::stream::offsets::DescribeStreamTracking;
use warren_operations::protocols::stream::publishers::DescribeStreamPublishers;
use warren_operations::protocols::stream::super_streams::PutSuperStream;
use warren_operations::statistics::SampleParameters;

use super::clients::close_reason;
use crate::Api;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::route::Routes;

const SAMPLES: &[&str] = SampleParameters::NAMES;

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<DescribeStreamConnections>("/stream/connections").heavy().query(SAMPLES);
    routes.get::<DescribeStreamConnections>("/stream/connections/{vhost}").heavy().query(SAMPLES);
    routes.get::<DescribeStreamConnections>("/stream/connections/{vhost}/{connection}").heavy().query(SAMPLES).first_row();
    routes.delete::<CloseStreamConnection>("/stream/connections/{vhost}/{connection}").heavy().handler(close_connection);

    routes.get::<DescribeStreamPublishers>("/stream/publishers").heavy().query(SAMPLES);
    routes.get::<DescribeStreamPublishers>("/stream/publishers/{vhost}").heavy().query(SAMPLES);
    routes.get::<DescribeStreamPublishers>("/stream/publishers/{vhost}/{queue}").heavy().query(SAMPLES);
    routes.get::<DescribeStreamPublishers>("/stream/connections/{vhost}/{connection}/publishers").heavy().query(SAMPLES);

    routes.get::<DescribeStreamConsumers>("/stream/consumers").heavy().query(SAMPLES);
    routes.get::<DescribeStreamConsumers>("/stream/consumers/{vhost}").heavy().query(SAMPLES);
    routes.get::<DescribeStreamConsumers>("/stream/connections/{vhost}/{connection}/consumers").heavy().query(SAMPLES);

    routes.get::<DescribeStreamTracking>("/stream/{vhost}/{queue}/tracking").heavy().query(&["type"]);
    routes.put::<PutSuperStream>("/stream/super-streams/{vhost}/{name}").heavy();
}

async fn close_connection(api: Rc<Api>, call: Call, mut close: CloseStreamConnection) -> Handled {
    close.reason = close_reason(&call);
    api.perform(&call, close).await?;
    Ok(Response::done())
}
