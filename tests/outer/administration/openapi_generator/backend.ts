// A backend with the generated TypeScript client.
import * as magpie from './typescript';

declare const process: { env: Record<string, string>; getBuiltinModule(name: 'fs'): { writeFileSync(path: string, data: Uint8Array): void } };

const configuration = new magpie.Configuration({ basePath: process.env.URL, accessToken: process.env.KEY });
const access = new magpie.AccessControlApi(configuration);
const cluster = new magpie.ClusterApi(configuration);
const messages = new magpie.MessagesApi(configuration);
const users = new magpie.UsersApi(configuration);

const publish = (newMessages: magpie.NewMessages) => messages.publish({ newMessages });
const text = (payload: string, topic = 'chat/1'): magpie.NewMessage => ({ topic, payload });
// @ts-expect-error The types are not merely permissive.
export const wrong = () => publish({ payload: 'no topic' });

async function refusal(request: Promise<unknown>): Promise<Response> {
  const error = await request.catch((error: unknown) => error);
  if (error instanceof magpie.ResponseError) return error.response;
  throw new Error('the request was not refused');
}

async function main() {
  console.log('joined', (await users.changeMemberships({ membershipChanges: { add: [{ user: 'ben', filter: 'chat/1', history: 'all' }] } })).changed);
  const first = await publish({ topic: 'chat/1', payloadBase64: '/wA=', userProperties: { twice: '1' } });
  console.log('published', Boolean(first.id));
  console.log('unstored', (await publish({ topic: 'other', qos: 0 })).id === null);
  console.log('batch', (await publish({ messages: [text('a'), text('b')] })).results?.length);
  const [accepted, refused] = (await publish({ messages: [text('last'), text('c', 'chat/#')] })).results ?? [];
  console.log('mixed', Boolean(accepted.id) && !accepted.error, refused.status, refused.field);
  const invalid = await refusal(publish(text('d', 'chat/#')));
  console.log('refused', invalid.status, magpie.ErrorBodyFromJSON(await invalid.json()).field);
  console.log('missing', (await refusal(users.getUser({ name: 'nobody' }))).status);

  const rule = (pattern: string): magpie.NewRule => ({ effect: 'allow', action: 'all', who: 'everybody', pattern });
  console.log('rule', (await access.addRules({ newRules: rule('one/#') })).pattern);
  const { rules = [] } = await access.addRules({ newRules: [rule('two/#'), rule('three/#')] });
  console.log('rules', rules.length, rules[1].pattern);
  const exported = (await cluster.exportConfiguration())._configuration;
  console.log('exported', 'chat/#' in exported.history);
  console.log('compared', (await cluster.previewConfiguration({ clusterConfiguration: magpie.ClusterConfigurationFromJSON(exported) })).differences.length);

  const [chat] = (await users.listChats({ name: 'ben' })).chats;
  console.log('chat', chat.topic, chat.unread, chat.newest?.payload);
  console.log('read', (await users.markChat({ name: 'ben', topic: 'chat/1', markerChange: { read: accepted.id } })).read === accepted.id);
  console.log('muted', Number((await users.listChats({ name: 'cem' })).chats[0].mutedUntilMs) > 2 ** 53);
  const oldest = (await messages.listMessages({ topic: 'chat/1', limit: 10 })).messages.find(({ id }) => id === first.id);
  console.log('history', oldest?.payloadBase64, oldest?.userProperties?.[0].join(' '));
  console.log('users', (await users.listMemberships({ filter: 'chat/1' })).memberships[0].user);
  console.log('ready', (await cluster.getStatus()).ready);
  process.getBuiltinModule('fs').writeFileSync('backup', new Uint8Array(await (await cluster.takeBackup()).arrayBuffer()));
}

main();
