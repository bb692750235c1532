-- Makes HAProxy close the connections to a node whose machine has vanished, so that its clients reconnect to another node.
-- Without this script, they would wait for their Keep Alive, or for about 15 minutes of TCP retransmissions.
--
-- It watches each server that other servers `track`, and only opens TCP connections to it. A node that is slow, stalled or not
-- ready therefore keeps its clients. Unlike the health checks, it continues in the old process after a reload.

local UNREACHABLE_S = 20
local INTERVAL_S = 2

-- Returns the tracked servers. Each has the list of the servers that carry its connections.
local function find_nodes()
    local nodes = {}
    for _, backend in pairs(core.backends) do
        for _, server in pairs(backend.servers) do
            local tracked = server:get_stats().tracked
            if tracked then
                local backend_name, name = tracked:match("^(.-)/(.*)$")
                nodes[tracked] = nodes[tracked] or {checked = core.backends[backend_name].servers[name], servers = {}}
                table.insert(nodes[tracked].servers, server)
            end
        end
    end
    return nodes
end

local function is_reachable(address)
    -- A name that has never resolved has no address.
    if not (address and address:match(":%d+$")) then
        return false
    end
    local socket = core.tcp()
    socket:settimeout(INTERVAL_S)
    local is_connected = socket:connect(address)
    socket:close()
    return is_connected
end

local function close_connections(name, node)
    local count = 0
    for _, server in ipairs(node.servers) do
        count = count + server:get_stats().scur
        server:shut_sess()
    end
    if count > 0 then
        core.Warning(("%s has been unreachable for %d s; closed its %d connections"):format(name, UNREACHABLE_S, count))
    end
end

core.register_task(function()
    local nodes = find_nodes()
    while true do
        core.sleep(INTERVAL_S)
        local is_any_reachable = false
        for _, node in pairs(nodes) do
            node.is_reachable = is_reachable(node.checked:get_addr())
            is_any_reachable = is_any_reachable or node.is_reachable
        end
        local now = core.now().sec
        for name, node in pairs(nodes) do
            -- If no node is reachable, the fault may be on this machine, and the clients have no alternative.
            if node.is_reachable or not is_any_reachable then
                node.unreachable_since = nil
            elseif not node.unreachable_since then
                node.unreachable_since = now
            elseif now - node.unreachable_since >= UNREACHABLE_S then
                close_connections(name, node)
            end
        end
    end
end)
