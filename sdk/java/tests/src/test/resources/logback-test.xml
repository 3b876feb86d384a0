<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder>
      <pattern>%level %logger{0}: %message%n%exception{3}</pattern>
    </encoder>
  </appender>
  <!-- The tests cause failures on purpose. LOG=warn shows them. -->
  <root level="${LOG:-off}">
    <appender-ref ref="console"/>
  </root>
</configuration>
