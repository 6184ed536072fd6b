/** Arguments that queues, exchanges and policies may have, with a word on each, to choose from. */

/** @typedef {import('./form.js').Known} Known */

/** @type {Known[]} */
const QUEUE_RULES = [
  { name: 'message-ttl', type: 'number', help: 'Message TTL in milliseconds' },
  { name: 'expires', type: 'number', help: 'Delete the queue after it is unused for this many milliseconds' },
  { name: 'max-length', type: 'number', help: 'Maximum number of ready messages' },
  { name: 'max-length-bytes', type: 'number', help: 'Maximum total size of ready messages in bytes' },
  { name: 'overflow', type: 'text', help: 'Overflow behaviour: drop-head, reject-publish or reject-publish-dlx' },
  { name: 'dead-letter-exchange', type: 'text', help: 'Dead letter exchange for rejected and expired messages' },
  { name: 'dead-letter-routing-key', type: 'text', help: 'Replacement routing key for dead-lettered messages' },
  { name: 'dead-letter-strategy', type: 'text', help: 'at-most-once or at-least-once' },
  { name: 'delivery-limit', type: 'number', help: 'Number of failed deliveries allowed' },
  {
    name: 'delayed-retry-type',
    type: 'text',
    help: 'Requeued messages to delay: disabled, all, failed or returned',
  },
  { name: 'delayed-retry-min', type: 'number', help: 'Minimum retry delay in milliseconds' },
  { name: 'delayed-retry-max', type: 'number', help: 'Maximum retry delay in milliseconds' },
  { name: 'message-group-by', type: 'text', help: 'Group key: header:NAME, routing_key, correlation_id, type, user_id or app_id' },
  { name: 'message-group-concurrency', type: 'number', help: 'Messages in progress per group, or -1 for no limit' },
  { name: 'message-group-rate', type: 'text', help: 'Deliveries per group, such as 10/s, 30/m or 100/h' },
  { name: 'delivery-rate', type: 'text', help: 'Deliveries of the whole queue, such as 10/s, 30/m or 100/h' },
  { name: 'consumer-timeout', type: 'number', help: 'Acknowledgement timeout in milliseconds' },
  { name: 'queue-leader-locator', type: 'text', help: 'client-local or balanced' },
];

/** @type {Known[]} */
export const QUEUE_ARGUMENTS = [
  ...QUEUE_RULES.map((rule) => ({ ...rule, name: `x-${rule.name}` })),
  { name: 'x-max-age', type: 'text', help: 'Streams: retention period, such as 7D or 12h' },
  { name: 'x-max-priority', type: 'number', help: 'Classic queues: maximum priority' },
  { name: 'x-single-active-consumer', type: 'boolean', help: 'Deliver to one consumer at a time' },
  { name: 'x-message-deduplication', type: 'boolean', help: 'Drop messages whose x-deduplication-header is already in the queue' },
];

/** @type {Known[]} */
export const POLICY_KEYS = [
  ...QUEUE_RULES,
  { name: 'alternate-exchange', type: 'text', help: 'Exchange for unroutable messages' },
  { name: 'federation-upstream', type: 'text', help: 'Name of the federation upstream' },
  { name: 'federation-upstream-set', type: 'text', help: 'Name of an upstream set, or all for every upstream in the virtual host' },
  { name: 'max-age', type: 'text', help: 'Streams: retention period, such as 7D or 12h' },
  { name: 'stream-max-segment-size-bytes', type: 'number', help: 'Streams: segment size in bytes' },
];

/** @type {Known[]} */
export const EXCHANGE_ARGUMENTS = [
  { name: 'alternate-exchange', type: 'text', help: 'Exchange for unroutable messages' },
  { name: 'x-delayed-type', type: 'text', help: 'Routing type of an x-delayed-message exchange, such as direct or topic' },
  { name: 'hash-header', type: 'text', help: 'Header that an x-consistent-hash exchange hashes' },
  {
    name: 'hash-property',
    type: 'text',
    help: 'Property that an x-consistent-hash exchange hashes: message_id, correlation_id or timestamp',
  },
];
