// A backend with the generated Go client.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"

	magpie "./go"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func answer[T any](value T, _ *http.Response, err error) T {
	return must(value, err)
}

func text(payload string, topic string) magpie.NewMessage {
	message := magpie.NewNewMessage(topic)
	message.SetPayload(payload)
	return *message
}

func main() {
	configuration := magpie.NewConfiguration()
	configuration.Servers = magpie.ServerConfigurations{{URL: os.Getenv("URL")}}
	client := magpie.NewAPIClient(configuration)
	access, cluster, messages, users := client.AccessControlAPI, client.ClusterAPI, client.MessagesAPI, client.UsersAPI
	ctx := context.WithValue(context.Background(), magpie.ContextAccessToken, os.Getenv("KEY"))
	publish := func(message magpie.NewMessage) (*magpie.Published, *http.Response, error) {
		return messages.Publish(ctx).NewMessages(magpie.NewMessages{NewMessage: &message}).Execute()
	}
	publishAll := func(batch ...magpie.NewMessage) []magpie.MessageResult {
		return answer(messages.Publish(ctx).NewMessages(magpie.NewMessages{Batch: magpie.NewBatch(batch)}).Execute()).Results
	}

	membership := magpie.NewMembership{User: "ben", Filter: "chat/1"}
	membership.SetHistory("all")
	changes := magpie.MembershipChanges{Add: []magpie.NewMembership{membership}}
	fmt.Println("joined", answer(users.ChangeMemberships(ctx).MembershipChanges(changes).Execute()).Changed)
	binary := magpie.NewMessage{Topic: "chat/1"}
	binary.SetPayloadBase64("/wA=")
	binary.SetUserProperties(map[string]string{"twice": "1"})
	first := answer(publish(binary))
	fmt.Println("published", first.GetId() != "")
	fmt.Println("unstored", answer(publish(magpie.NewMessage{Topic: "other", Qos: magpie.PtrInt32(0)})).Id.Get() == nil)
	fmt.Println("batch", len(publishAll(text("a", "chat/1"), text("b", "chat/1"))))
	mixed := publishAll(text("last", "chat/1"), text("c", "chat/#"))
	accepted, refused := mixed[0], mixed[1]
	fmt.Println("mixed", accepted.GetId() != "" && !accepted.HasError(), refused.GetStatus(), refused.GetField())
	_, response, err := publish(text("d", "chat/#"))
	fmt.Println("refused", response.StatusCode, *err.(*magpie.GenericOpenAPIError).Model().(magpie.ErrorBody).Field)
	_, response, _ = users.GetUser(ctx, "nobody").Execute()
	fmt.Println("missing", response.StatusCode)

	single := magpie.SingleRule{Effect: "allow", Action: "all", Who: "everybody", Pattern: "one/#"}
	fmt.Println("rule", answer(access.AddRules(ctx).NewRules(magpie.NewRules{SingleRule: &single}).Execute()).GetPattern())
	list := []magpie.NewRule{
		{Effect: "allow", Action: "all", Who: "everybody", Pattern: "two/#"},
		{Effect: "allow", Action: "all", Who: "everybody", Pattern: "three/#"},
	}
	rules := answer(access.AddRules(ctx).NewRules(magpie.NewRules{ArrayOfNewRule: &list}).Execute()).Rules
	fmt.Println("rules", len(rules), rules[1].Pattern)
	var exported magpie.ClusterConfiguration
	must(0, json.Unmarshal(must(json.Marshal(answer(cluster.ExportConfiguration(ctx).Execute()).Configuration)), &exported))
	fmt.Println("exported", exported.History["chat/#"].ForS > 0)
	fmt.Println("compared", len(answer(cluster.PreviewConfiguration(ctx).ClusterConfiguration(exported).Execute()).Differences))

	chat := answer(users.ListChats(ctx, "ben").Execute()).Chats[0]
	fmt.Println("chat", chat.Topic, chat.Unread, chat.Newest.Get().GetPayload())
	marker := magpie.MarkerChange{Read: accepted.Id}
	fmt.Println("read", answer(users.MarkChat(ctx, "ben", "chat/1").MarkerChange(marker).Execute()).Read == accepted.GetId())
	fmt.Println("muted", answer(users.ListChats(ctx, "cem").Execute()).Chats[0].GetMutedUntilMs() > 1<<53)
	for _, message := range answer(messages.ListMessages(ctx, "chat/1").Limit(10).Execute()).Messages {
		if message.Id == first.GetId() {
			fmt.Println("history", message.GetPayloadBase64(), message.UserProperties[0][0], message.UserProperties[0][1])
		}
	}
	fmt.Println("users", answer(users.ListMemberships(ctx).Filter("chat/1").Execute()).Memberships[0].User)
	fmt.Println("ready", answer(cluster.GetStatus(ctx).Execute()).Ready)
	must(0, os.WriteFile("backup", must(io.ReadAll(answer(cluster.TakeBackup(ctx).Execute()))), 0o600))
}
