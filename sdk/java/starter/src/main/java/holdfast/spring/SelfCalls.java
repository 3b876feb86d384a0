package holdfast.spring;

import holdfast.internal.Tasks;
import java.io.IOException;
import java.io.InputStream;
import java.lang.System.Logger.Level;
import java.lang.reflect.Method;
import java.util.Set;
import java.util.TreeSet;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.Handle;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.Opcodes;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;

/** Finds the methods of a class that call one of its {@link Idempotent} methods on {@code this}, past the proxy. */
final class SelfCalls extends ClassVisitor {
    private final Method callee;
    private final String owner;
    private final Set<String> callers = new TreeSet<>();

    private SelfCalls(Method callee) {
        super(SpringAsmInfo.ASM_VERSION);
        this.callee = callee;
        owner = Type.getInternalName(callee.getDeclaringClass());
    }

    /** Returns their names. It leaves out a method that gets an object of the class, which may be the proxy. */
    static Set<String> of(Method callee) {
        var calls = new SelfCalls(callee);
        try (InputStream code = callee.getDeclaringClass().getResourceAsStream("/" + calls.owner + ".class")) {
            new ClassReader(code).accept(calls, ClassReader.SKIP_DEBUG | ClassReader.SKIP_FRAMES);
        } catch (IOException | IllegalArgumentException e) {
            Tasks.LOG.log(Level.DEBUG, "a class was not searched for calls of its own methods", e);
        }
        return calls.callers;
    }

    @Override
    public MethodVisitor visitMethod(int access, String name, String descriptor, String signature, String[] thrown) {
        boolean isExempt =
                (access & (Opcodes.ACC_BRIDGE | Opcodes.ACC_STATIC)) != 0 || descriptor.contains(owner + ";");
        return isExempt ? null : new Body(name);
    }

    private final class Body extends MethodVisitor {
        private final String caller;
        private boolean mayHaveProxy;

        Body(String caller) {
            super(SpringAsmInfo.ASM_VERSION);
            this.caller = caller;
        }

        @Override
        public void visitFieldInsn(int opcode, String type, String name, String descriptor) {
            mayHaveProxy |= descriptor.endsWith(owner + ";");
        }

        @Override
        public void visitTypeInsn(int opcode, String type) {
            mayHaveProxy |= type.equals(owner);
        }

        @Override
        public void visitMethodInsn(int opcode, String type, String name, String descriptor, boolean isInterface) {
            if (!mayHaveProxy
                    && type.equals(owner)
                    && name.equals(callee.getName())
                    && descriptor.equals(Type.getMethodDescriptor(callee))) {
                callers.add(caller);
            }
            mayHaveProxy |= descriptor.endsWith(owner + ";");
        }

        @Override
        public void visitInvokeDynamicInsn(String name, String descriptor, Handle bootstrap, Object... arguments) {
            for (Object argument : arguments) {
                if (argument instanceof Handle reference) {
                    visitMethodInsn(
                            Opcodes.INVOKEVIRTUAL,
                            reference.getOwner(),
                            reference.getName(),
                            reference.getDesc(),
                            false);
                }
            }
        }
    }
}
