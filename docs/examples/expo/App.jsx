// One chat on one screen. See docs/guides/react-native.md.

import { useEffect, useState, useSyncExternalStore } from 'react';
import { Alert, Button, FlatList, KeyboardAvoidingView, StyleSheet, Text, TextInput, View } from 'react-native';
import { SafeAreaProvider, SafeAreaView } from 'react-native-safe-area-context';
import { started } from './client';

const useSnapshot = (state) => useSyncExternalStore(state.subscribe, state.get);
const showError = (error) => Alert.alert('Chat', error.message);

export default function App() {
  const [client, setClient] = useState();
  useEffect(() => {
    started.then(setClient, showError);
  }, []);
  return (
    <SafeAreaProvider>
      <KeyboardAvoidingView behavior="padding" style={styles.fill}>
        <SafeAreaView style={styles.fill}>{client && <Conversation client={client} chat={client.chat('chat/1')} />}</SafeAreaView>
      </KeyboardAvoidingView>
    </SafeAreaProvider>
  );
}

function Conversation({ client, chat }) {
  const status = useSnapshot(client.status);
  const { hasOlder } = useSnapshot(chat.status);
  const messages = useSnapshot(chat.messages);
  const unsent = useSnapshot(chat.outbox);
  const [draft, setDraft] = useState('');

  function send() {
    setDraft('');
    chat.send(draft).catch((error) => {
      setDraft((typed) => draft + typed);
      showError(error);
    });
  }

  return (
    <>
      <Text style={styles.note}>{status.error?.message ?? status.state}</Text>
      <FlatList
        inverted
        data={[...messages, ...unsent].reverse()}
        keyExtractor={(item) => item.id ?? item.key}
        renderItem={({ item }) => (item.id ? <Text style={styles.message}>{item.sender}: {item.text}</Text> : <Unsent client={client} entry={item} />)}
        ListFooterComponent={hasOlder ? <Button title="Older messages" onPress={() => chat.loadOlder().catch(showError)} /> : null}
      />
      <View style={styles.row}>
        <TextInput style={[styles.fill, styles.message]} placeholder="Message" value={draft} onChangeText={setDraft} />
        <Button title="Send" disabled={!draft.trim()} onPress={send} />
      </View>
    </>
  );
}

function Unsent({ client, entry }) {
  return (
    <View style={styles.row}>
      <Text style={[styles.fill, styles.note]}>{entry.text} ({entry.error?.message ?? 'sending'})</Text>
      {entry.error && <Button title="Retry" onPress={() => client.retry(entry.key)} />}
      {entry.error && <Button title="Discard" onPress={() => client.discard(entry.key)} />}
    </View>
  );
}

const styles = StyleSheet.create({
  fill: { flex: 1 },
  row: { flexDirection: 'row', alignItems: 'center' },
  message: { padding: 8 },
  note: { padding: 8, color: 'gray' },
});
