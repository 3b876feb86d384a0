package holdfast.internal;

import java.util.Arrays;
import java.util.List;

/**
 * The endpoints that a client knows to be {@code local}. Their reserves stay with a silent region for one send: if the
 * region has only paused, it grants one copy of a request, and another region would grant the next without a flag.
 */
public final class LocalEndpoints {
    /** Names may contain ids, so only the latest are kept. */
    private static final int MAX_NAMES = 1024;

    private final RecentMap<List<Object>, Boolean> names = new RecentMap<>(MAX_NAMES);

    LocalEndpoints() {}

    public void recordContract(String tenant, String endpoint, Json contract) {
        boolean holds = "hold".equals(contract.get("on_lapse").value());
        put(
                List.of(tenant, endpoint),
                !holds && "local".equals(contract.get("consistency").value()));
    }

    /** A local grant has epoch 0. A flagged one shows nothing: any endpoint that fails open may get it in an outage. */
    void recordGrant(Call reserve, Json granted) {
        if (!granted.get("possible_duplicate").bool()) {
            put(nameOf(reserve), granted.get("fencing").get("epoch").unsigned() == 0);
        }
    }

    boolean isLocalReserve(Call call) {
        return call.name().equals("reserve") && names.get(nameOf(call)).isPresent();
    }

    private void put(List<Object> name, boolean isLocal) {
        if (isLocal) {
            names.put(name, true);
        } else {
            names.remove(name);
        }
    }

    private static List<Object> nameOf(Call reserve) {
        return Arrays.asList(reserve.tenant(), reserve.body().get("endpoint"));
    }
}
